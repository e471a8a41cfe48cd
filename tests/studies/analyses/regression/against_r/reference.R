# Fit each case of cases.json to its pooled rows, and write figures.json. Both are in the working directory.
library(survival)
invisible(Sys.setlocale("LC_COLLATE", "C"))

# Harrell's restricted cubic spline, with the scale of Hmisc::rcspline.eval.
rcs <- function(x, knots) {
  cube <- function(knot) pmax(x - knot, 0)^3
  last <- tail(knots, 2)
  curve <- function(knot) cube(knot) - (cube(last[1]) * (last[2] - knot) - cube(last[2]) * (last[1] - knot)) / diff(last)
  cbind(x, sapply(head(knots, -2), curve) / diff(range(knots))^2)
}

case_weights <- function(case, rows) {
  if (!is.null(case$weights)) return(rows[[case$weights]])
  if (is.null(case$propensity)) return(1)
  fit <- glm(as.formula(case$propensity), binomial, rows, control = list(epsilon = 1e-12))
  1 / ifelse(fit$y == 1, fitted(fit), 1 - fitted(fit))
}

# Each row's risks, from survfit's hazards of the sites at a linear predictor of 0.
absolute_risk <- function(case, fit, rows) {
  times <- scan(text = case$times, sep = ",", quiet = TRUE)
  rows$score <- fit$linear.predictors
  rows$outcome <- fit$y
  fixed <- coxph(outcome ~ score + strata(site), rows, weights = w, robust = FALSE, init = 1, iter.max = 0, model = TRUE)
  curves <- survfit(fixed, data.frame(score = 0), se.fit = FALSE)
  hazards <- matrix(summary(curves, times = times + 1e-9, extend = TRUE)$cumhaz, length(times))
  people <- lengths(lapply(split(rows$id, rows$site), unique))
  1 - exp(-outer(exp(rows$score), c(hazards %*% people) / sum(people)))
}

fit_model <- function(case, rows) {
  formula <- as.formula(paste(case$formula, if (case$model == "cox") "+ strata(site)"))
  if (case$model == "cox") {
    return(coxph(formula, rows, weights = w, robust = FALSE, x = TRUE, model = TRUE, control = coxph.control(eps = 1e-12, toler.chol = 1e-13, iter.max = 50)))
  }
  if (case$model == "linear") return(lm(formula, rows, weights = w))
  family <- if (case$model == "logistic") binomial else poisson
  # glm's covariance is that of its last step but one, so start again from the estimates.
  first <- glm(formula, family, rows, weights = w, control = list(epsilon = 1e-10, maxit = 50))
  glm(formula, family, rows, weights = w, start = replace(coef(first), is.na(coef(first)), 0))
}

covariance <- function(case, fit, rows) {
  if (case$standardErrors == "model") return(vcov(fit))
  unit <- if (case$standardErrors == "clustered") rows$id else seq_len(nrow(rows))
  if (case$model == "cox") {
    return(vcov(do.call(coxph, list(formula(fit), rows, weights = rows$w, cluster = unit, robust = TRUE, init = coef(fit)))))
  }
  if (case$standardErrors == "robust") sandwich::sandwich(fit) else sandwich::vcovCL(fit, cluster = unit, type = "HC0")
}

inference <- function(case, fit, rows) {
  b <- coef(fit)
  v <- covariance(case, fit, rows)
  terms <- if (case$model == "cox") fit$assign else split(seq_along(b), attr(model.matrix(fit), "assign"))
  wald <- function(own) sum(b[own] * solve(v[own, own], b[own])) / if (case$model == "linear") length(own) else 1
  figures <- list(std_error = sqrt(diag(v)), joint = unlist(lapply(terms[lengths(terms) > 1], wald)))
  nonlinear <- grep("^rcs", names(b))[-1]
  if (length(nonlinear)) figures$joint <- c(figures$joint, wald(nonlinear))
  if (case$model == "cox") {
    test <- cox.zph(fit, transform = "identity")$table
    figures <- c(figures, list(zph = test[, "chisq"], zph_p = test[, "p"]))
  }
  if (case$model == "poisson") figures$dispersion <- sum(residuals(fit, "pearson")^2) / df.residual(fit)
  if (identical(case$heterogeneity, "true")) {
    own <- lapply(split(rows, rows$site), function(part) {
      fit <- fit_model(case, part)
      cbind(coef(fit), diag(covariance(case, fit, part)))
    })
    for (name in setdiff(names(b), "(Intercept)")) {
      meta <- metafor::rma(sapply(own, `[`, name, 1), sapply(own, `[`, name, 2), method = "DL")
      found <- list(q = meta$QE, i_squared = meta$I2 / 100, tau_squared = meta$tau2)
      for (key in names(found)) figures[[key]] <- c(figures[[key]], found[[key]])
    }
  }
  lapply(Filter(length, figures), sort)  # the order of the terms may differ
}

analyze <- function(case, name) {
  rows <- read.csv(paste0(name, ".csv"), na.strings = "")
  for (column in intersect(c("admitted", "left"), names(rows))) rows[[column]] <- as.Date(rows[[column]])
  rows$w <- case_weights(case, rows)
  subset <- str2lang(if (is.null(case$subset)) "TRUE" else case$subset)
  formula <- as.formula(case$formula)
  rows <- rows[complete.cases(rows[c(all.vars(formula), all.vars(subset))]), ]
  rows <- rows[eval(subset, rows), ]
  if (case$model == "kaplan-meier") {
    curves <- survfit(formula, rows, conf.type = "log-log")
    return(list(
      medians = c(summary(curves)$table[, c("median", "0.95LCL", "0.95UCL")]),
      at_risk = summary(curves)$n.risk, survival = summary(curves)$surv, log_rank = survdiff(formula, rows)$chisq
    ))
  }
  fit <- fit_model(case, rows)
  fitted <- if (case$model == "cox") fit$linear.predictors - mean(fit$linear.predictors) else fitted(fit)
  figures <- list(row = as.integer(rownames(rows)) - 1, fitted = fitted, likelihood = c(logLik(fit)))
  if (any(rows$w != 1)) figures$likelihood <- NULL  # a weighted fit reports none
  if (!is.null(case$times)) figures$risk <- absolute_risk(case, fit, rows)
  if (case$is_hierarchical && !anyNA(coef(fit))) c(figures, inference(case, fit, rows)) else figures
}

cases <- jsonlite::read_json("cases.json")
jsonlite::write_json(Map(analyze, cases, names(cases)), "figures.json", digits = I(12), na = "null")
