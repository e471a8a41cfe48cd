# Prints the reference for heart_against_r.py, from the published files in the working directory.
read <- function(file, sep = ",") read.table(file, sep = sep, na.strings = c("?", "-9"))
all <- rbind(read("cleveland.csv"), read("hungarian.csv", ""), read("va.csv"), read("switzerland.csv"))
all <- with(all, data.frame(
  age = V1, sex = factor(V2, 0:1, c("female", "male")), cp = factor(V3),
  chol = replace(V5, V5 %in% 0, NA), thalach = V8, exang = factor(V9),
  disease = factor(V14 > 0, labels = c("absent", "present"))
))
cohort <- subset(all, age >= 35 & age <= 74)
show <- function(value, ...) cat(sprintf("%s\t%.17g\n", paste(..., sep = "/"), value), sep = "")

groups <- c(list(Overall = cohort), split(cohort, cohort$disease))
for (group in names(groups)) {
  show(nrow(groups[[group]]), "", "", group, "people")
  for (name in setdiff(names(cohort), "disease")) {
    values <- na.omit(groups[[group]][[name]])
    show(nrow(groups[[group]]) - length(values), name, "", group, "missing")
    if (is.factor(values)) {
      show(table(values), name, levels(values), group, "count")
    } else {
      show(c(length(values), mean(values), sd(values)), name, "", group, c("count", "mean", "sd"))
    }
  }
}

fit <- glm(disease ~ age + sex + cp + thalach + exang, binomial, cohort, epsilon = 1e-14)
fit <- update(fit, start = coef(fit))  # glm takes its weights from the step before the last
show(coef(fit), "coefficient", seq_along(coef(fit)))
show(sqrt(diag(vcov(fit))), "std_error", seq_along(coef(fit)))
show(nrow(all), "Read")
show(sum(all$age < 35), "Not age >= 35")
show(sum(all$age > 74), "Not age <= 74")
show(nrow(cohort), "Eligible")
show(nrow(cohort) - nobs(fit), "Missing values")
show(nobs(fit), "Analyzed")
