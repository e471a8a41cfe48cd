"""Read tables from CSV and Parquet files, as the sites have them.

What is ambiguous is refused; see docs/reference/tables.md.

- `table_format`: the settings that a site declares in a file beside its table
- `reading`: finds a worker's table, and reads files and folders
- `folders`: checks that the files of a folder are parts of one table, and joins them
- `delimited`: splits a text file into columns of strings
- `columns`: converts strings to numbers and dates
- `categories`: names a category identically, however it is stored
- `margins`: recognizes a title above a table, and totals below it
- `encoding`: turns a table into the features of trees or a network
"""

from fedcore_studies.analyses.tables.categories import as_categories, stored_name
from fedcore_studies.analyses.tables.reading import read_table, site_table

__all__ = ["as_categories", "read_table", "site_table", "stored_name"]
