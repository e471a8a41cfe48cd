"""Draw clean tables, and export them as untidily as hospitals do."""

from dataclasses import replace

import numpy as np
import pandas as pd
import polars as pl
import yaml

from fedcore.spec.sections.codebook import Codebook
from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore_studies.federation.site.frozen_data import DataVault
from fedcore_studies.federation.site.policy_datasets import SiteDataset
from support.analyses import analyze

VARIABLES = {
    "age": {"range": [18, 110]},
    "dose": {"range": [0, 5]},
    "days": {},
    "died": {},
    "sex": {"categories": ["female", "male"]},
    "stage": {"categories": ["I", "II", "III", "IV"]},
}
ELIGIBILITY = ["age >= 25", "dose <= 2.8", "stage != 'III'"]
"""These mean the same to FedCore and to pandas, except for missing values."""


class RandomStudy:
    """``tables`` has the clean rows of each site. FedCore sees only their exports."""

    def __init__(self, seed, folder):
        self.random = random = np.random.default_rng(seed)
        self.thresholds = ["site", "pooled", "site", "pooled", "none"][seed % 5]
        self.has_repeats = random.random() < 0.4
        self.include = random.permutation(ELIGIBILITY)[: random.integers(4)].tolist()
        self.codebook = {
            "variables": VARIABLES,
            "include": self.include,
            "rowsPerPerson": "many" if self.has_repeats else "one",
        }
        sizes = random.integers(40, 200, random.integers(2, 5))
        if random.random() < 0.3:
            sizes[-1] = random.integers(3, 16)
        self.tables = [self._draw_table(site, size) for site, size in enumerate(sizes)]
        self.rules = [self._draw_rules() for _ in sizes]
        self.empty_last_rows = 0
        """Of the CSV files. They count as no rows, since spreadsheets add them."""
        self._paths = [
            self._export(table, folder / str(index)) for index, table in enumerate(self.tables)
        ]

    def choose(self, *options):
        return options[self.random.integers(len(options))]

    def analyze(self, analysis, **parameters):
        if self.thresholds == "none":
            return analyze(analysis, self._paths, self.codebook, person="id", **parameters)
        parameters["thresholds"] = self.thresholds
        return analyze(analysis, self._paths, self.codebook, self.rules, **parameters)

    def _draw_rules(self):
        rules = DatasetRules(person="id", disclosure="detailed", pooled_thresholds=True)
        if self.thresholds == "none":
            return replace(rules, min_count=1, min_cell_count=1)
        return self.choose(rules, rules, replace(rules, min_count=5, min_cell_count=5))

    def _draw_table(self, site, size):
        random = self.random
        rare = self.choose(0, 0.01, 0.2)
        shares = [0.5 - rare, 0.3, 0.2, rare]
        table = pd.DataFrame(
            {
                "age": random.uniform(20, 90, size).round(self.choose(-1, 0, 1)),
                "dose": random.integers(1, 31, size) / 10,
                "days": random.integers(0, 30, size) * 5.0,
                "died": random.integers(0, 2, size) * 1.0,
                "sex": random.choice(VARIABLES["sex"]["categories"], size),
                "stage": random.choice(VARIABLES["stage"]["categories"], size, p=shares),
            }
        )
        is_missing = random.random(table.shape) < self.choose(0, 0.02, 0.1)
        is_missing[random.random(size) < self.choose(0, 0.05)] = True
        is_missing[0] = False  # an empty column would have to be declared absent
        people = random.integers(0, size, size) if self.has_repeats else range(size)
        table = table.mask(is_missing).assign(id=[f"p{site}-{person}" for person in people])
        table.loc[is_missing.all(axis=1), "id"] = self.choose(None, f"p{site}-0")
        return table

    def _export(self, table, folder):
        # 1. Use the site's own names, codes and units.
        table = table.copy()
        mapping = {}
        if codes := self.choose(None, ("F", "M"), ("2", "1"), ("01", "02")):
            meanings = dict(zip(codes, ["female", "male"], strict=True))
            table["gender"] = table.pop("sex").map({name: code for code, name in meanings.items()})
            mapping["sex"] = {"column": "gender", "codes": meanings}
        if self.choose(False, True):
            table["dose"] = (table["dose"] * 10).round()
            mapping["dose"] = {"times": 0.1}
        if self.choose(False, True):
            table = table.fillna({"age": -9, "stage": "unknown"})
            mapping |= {"age": {"missing": ["-9"]}, "stage": {"missing": ["unknown"]}}

        # 2. Write a file, or a folder of them.
        suffix = self.choose("csv", "parquet")
        path = folder / self.choose("table", f"table.{suffix}")
        files = [path] if path.suffix else [path / f"{part}.{suffix}" for part in range(3)]
        files[0].parent.mkdir(parents=True)
        for position, file in enumerate(files):
            part = table.iloc[position :: len(files)]
            if suffix == "csv":
                text = part.to_csv(index=False, na_rep=self.choose("", "NA"))
                file.write_text(text)
                self.empty_last_rows += text.count("\n") - len(text.rstrip(",\n").splitlines())
            else:
                columns = part.astype(object).where(part.notna(), None).to_dict("list")
                pl.DataFrame(columns).write_parquet(file)
        (folder / "table.mapping.yaml").write_text(yaml.safe_dump(mapping))

        # 3. A real site analyzes a frozen copy.
        if self.choose(False, False, True):
            dataset = SiteDataset(path=path, person="id")
            codebook = Codebook.model_validate(self.codebook)
            return DataVault(folder / "private").freeze("study", dataset, codebook).path
        return path
