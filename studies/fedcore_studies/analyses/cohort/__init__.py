"""From a site's own table to the cohort of a study (docs/reference/codebook.md).

- `mapping`: renames, recodes and converts the columns, and checks them against the codebook
- `building`: derives variables, applies the eligibility rules, and counts the rows of each step
- `files`: names the files that accompany a table
- `loading`: finds a worker's cohort
"""
