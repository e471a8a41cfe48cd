"""Linear, logistic, Poisson and Cox regression with the result of the pooled rows.

See docs/guides/regression.md. Start with `analysis`, which has the parameters and the sums.

- The model: `formula` parses it, `design` lists its columns, and `prediction` applies it.
- At a site: `selection` chooses the rows, `model_frame` computes their variables, and
  `disclosure_checks`, `singling_out` and `leverage` may decline. `site_model` and `diagnostics`
  compute the sums, with the arithmetic of `likelihoods`, `cox` and `blocks`.
- For the organizer: `newton` finds the estimates, `inference` tests them, and `report` and
  `forest_plot` present them.
"""
