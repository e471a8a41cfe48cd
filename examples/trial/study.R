# The analyses of study.ipynb, in R. Run prepare.py first, and set RETICULATE_PYTHON to the Python
# that has FedCore and its studies. See docs/guides/study-session.md.
studies <- reticulate::import("fedcore_studies")

# This reads the clinics' tables on this machine. With a hub: studies$Study("study.yaml", on = "hub")
clinics <- c("kentucky", "minnesota", "mississippi", "harlem")
tables <- sapply(clinics, file.path, "patients.csv", simplify = FALSE)
study <- studies$Study("study.yaml", data = tables, person = "patient_id")

table_1 <- study$table_one(c("age", "bleeding", "pocket_depth", "plaque"), by = "arm")
print(table_1$to_pandas())

fit <- study$glm("bleeds ~ arm + age + bleeding + pocket_depth + plaque", family = "binomial")
print(fit)
print(exp(fit$params))

patients <- data.frame(
  arm = c("control", "treated"), age = 28, bleeding = 70, pocket_depth = 2.9, plaque = 1.2
)
print(fit$predict(patients))

print(study$validate(fit))
study$report("paper.html")
