# Print terms.json, the figures of test_terms.py.
row <- 1:600
age <- 55 + 25 * sin(row)
arm <- sin(row^2) + sin(row) / 2 > 0
sick <- as.numeric(cos(row^2 * 3) + sin(row)^2 > 0.6)
w <- 2 + cos(row * 5)
site <- factor(rep(0:2, c(150, 200, 250)))

# Harrell's basis, with the default scaling of rms::rcs.
rcs <- function(x, k = c(3.6, 3.9, 4.1, 4.3)) {
  cube <- function(j) pmax(x - k[j], 0)^3
  column <- function(j) cube(j) - (cube(3) * (k[4] - k[j]) - cube(4) * (k[3] - k[j])) / (k[4] - k[3])
  cbind(x, cbind(column(1), column(2)) / (k[4] - k[1])^2)
}

figures <- list()
families <- list(linear = gaussian, poisson = quasipoisson, logistic = quasibinomial)
for (model in names(families)) {
  fit <- glm(sick ~ rcs(log(age)) * arm + site, families[[model]], weights = w, epsilon = 1e-12)
  fit <- update(fit, start = coef(fit))
  b <- coef(fit)
  v <- sandwich::sandwich(fit)
  figures[[model]] <- cbind(b, sqrt(diag(v)))
}
wald <- function(chosen) sum(b[chosen] * solve(v[chosen, chosen], b[chosen]))
figures$tests <- c(wald(c(2:4, 8:10)), wald(c(3:4, 9:10)))
contrast <- c(rcs(3.6) - rcs(4))
figures$effect <- sum(contrast * b[2:4]) + qnorm(c(0.5, 0.025, 0.975)) * sqrt(sum(contrast * v[2:4, 2:4] %*% contrast))
figures$fitted <- tail(fitted(fit), 5)

inverse <- 1 / dbinom(arm, 1, plogis(-2 + 0.04 * age))
by_arm <- function(x) c(tapply(x * inverse, arm, sum) / tapply(inverse, arm, sum))
means <- by_arm(age)
variances <- by_arm((age - means[arm + 1])^2) * c(table(arm) / (table(arm) - 1))
p <- by_arm(row %% 3 > 0)
figures$balance <- c(means, abs(diff(means)) / sqrt(mean(variances)), sqrt(variances), 100 * p, abs(diff(p)) / sqrt(mean(p * (1 - p))))
writeLines(jsonlite::toJSON(figures, digits = I(12), pretty = TRUE))
