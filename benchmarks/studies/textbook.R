# R's half of `textbook.py`: `Rscript textbook.R tables DATA FOLDER` writes the pooled tables, and
# `Rscript textbook.R fit FOLDER` answers the JSON request on its standard input.
library(survival)

# Assign whole centres to four sites: the largest first, each to the site that has the fewest rows.
group_centres <- function(centre) {
  site <- integer(length(centre))
  for (name in names(sort(table(centre), decreasing = TRUE))) {
    site[centre == name] <- which.min(tabulate(site, 4))
  }
  site
}

write_tables <- function(data, folder) {
  for (name in c("IST", "NMES1988", "CPS1988")) load(file.path(data, paste0(name, ".rda")))
  write_table <- function(name, rows, centre) {
    names(rows) <- gsub(".", "_", names(rows), fixed = TRUE)
    rows$site <- group_centres(centre)
    write.csv(rows, file.path(folder, paste0(name, ".csv")), row.names = FALSE, na = "")
  }
  ist <- IST[c("AGE", "SEX", "RCONSC", "RSBP", "RATRIAL", "RDELAY", "STYPE", "RXASP", "ID14", "TD", "DIED")]
  ist$poor <- c(1, 1, 0, 0)[match(IST$OCCODE, 1:4)]
  ist$heparin <- c(N = "none", L = "low", M = "medium", H = "medium")[IST$RXHEP]
  write_table("ist", ist, IST$COUNTRY)
  lung <- transform(subset(lung, !is.na(inst)), sex = c("male", "female")[sex], status = status - 1)
  write_table("lung", lung, lung$inst)
  write_table("cgd", cgd, cgd$hos.cat)
  write_table("flchain", flchain, flchain$sample.yr)
  write_table("nmes", transform(NMES1988, any_visit = as.integer(visits > 0)), NMES1988$region)
  write_table("cps", CPS1988, CPS1988$region)
}

C <- factor

# Harrell's basis of a restricted cubic spline.
rcs <- function(x, knots) {
  last <- knots[length(knots)]
  before <- knots[length(knots) - 1]
  cube <- function(knot) pmax(x - knot, 0)^3
  bend <- function(knot) cube(knot) - (cube(before) * (last - knot) - cube(last) * (before - knot)) / (last - before)
  cbind(x, do.call(cbind, lapply(head(knots, -2), bend)) / (last - knots[1])^2)
}

fit_model <- function(folder, asked) {
  rows <- read.csv(file.path(folder, paste0(asked$table, ".csv")), na.strings = "")
  formula <- as.formula(gsub("]", ")", gsub("[", "c(", asked$formula, fixed = TRUE), fixed = TRUE))
  rows <- rows[complete.cases(rows[c(all.vars(formula), unlist(asked$complete))]), ]
  for (name in names(asked$subgroup)) rows <- rows[rows[[name]] %in% asked$subgroup[[name]], ]
  outcome <- update(formula, ~ 1)
  if (asked$family == "cox") {
    fit <- coxph(update(formula, ~ . + strata(site)), rows, eps = 1e-11, model = TRUE)
  } else {
    if (startsWith(asked$formula, "Surv(")) formula <- update(formula, status ~ . + offset(log(tstop - tstart)))
    family <- switch(asked$family, linear = gaussian, logistic = binomial, poisson = poisson)
    fit <- glm(formula, family, rows, epsilon = 1e-14)
  }
  covariance <- vcov(fit)
  if ("id" %in% names(rows) && asked$family == "cox") {
    covariance <- crossprod(residuals(fit, "dfbeta", collapse = rows$id))
  } else if ("id" %in% names(rows)) {
    covariance <- sandwich::vcovCL(fit, rows$id, type = "HC1")
  } else if (asked$family == "poisson") {
    covariance <- sandwich::vcovHC(fit, type = "HC1")
  }
  found <- list(coefficients = unname(cbind(coef(fit), sqrt(diag(covariance)))))
  for (label in names(asked$curves)) {
    group <- if (label == "all") rows else rows[rows[[asked$curves_by]] == label, ]
    curve <- survfit(outcome, group)
    found$shares <- c(found$shares, summary(curve, asked$curves[[label]], extend = TRUE)$surv)
  }
  for (time in asked$risk_at) {
    hazards <- summary(survfit(fit, data.frame(asked$profile), se.fit = FALSE), time, extend = TRUE)$cumhaz
    found$shares <- c(found$shares, 1 - exp(-weighted.mean(hazards, tabulate(rows$site))))
  }
  found
}

given <- commandArgs(trailingOnly = TRUE)
if (given[1] == "tables") {
  write_tables(given[2], given[3])
} else {
  cat(jsonlite::toJSON(fit_model(given[2], jsonlite::fromJSON(file("stdin"))), digits = NA))
}
