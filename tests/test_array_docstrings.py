"""Public functions that take or return arrays document their shapes and dtypes."""

import ast
import re
from collections.abc import Iterator

from fedcore._util.installation import list_own_packages

SOURCES = {
    path: path.read_text()
    for package in list_own_packages().values()
    for path in sorted(package.rglob("*.py"))
    if "templates" not in path.relative_to(package).parts
}
ALIASES = re.findall(
    r'^(\w+)(?:: TypeAlias)? = "?(?:dict\[str, )?NDArray', "\n".join(SOURCES.values()), re.MULTILINE
)
ARRAY_TYPE = re.compile(rf"\b({'|'.join(['NDArray', 'ndarray', *ALIASES])})\b")
SHAPE = re.compile(r"\bshapes?\b", re.IGNORECASE)
DTYPE = re.compile(
    r"\b(dtypes?|u?int(8|16|32|64)|b?float(16|32|64)?|integers?|bool)\b", re.IGNORECASE
)


def public_functions(node: ast.Module | ast.ClassDef) -> Iterator[ast.FunctionDef]:
    for child in node.body:
        if isinstance(child, ast.ClassDef) and not child.name.startswith("_"):
            yield from public_functions(child)
        elif isinstance(child, ast.FunctionDef) and not child.name.startswith("_"):
            yield child


def undocumented(source: str) -> Iterator[ast.FunctionDef]:
    for function in public_functions(ast.parse(source)):
        annotations = [
            argument.annotation
            for argument in ast.walk(function.args)
            if isinstance(argument, ast.arg)
        ] + [function.returns]
        uses_arrays = any(
            ARRAY_TYPE.search(ast.unparse(annotation)) for annotation in annotations if annotation
        )
        docstring = ast.get_docstring(function) or ""
        if uses_arrays and not (SHAPE.search(docstring) and DTYPE.search(docstring)):
            yield function


def test_a_missing_shape_or_dtype_is_detected() -> None:
    source = '''
def complete(x: NDArray):
    """Take a float32 array of shape (n,)."""
def no_shape(x: NDArray):
    """Take a float32 array."""
class Model:
    def no_dtype(self) -> Weights:
        """Return arrays of any shape."""
    def _private(self) -> Weights: ...
'''
    assert [function.name for function in undocumented(source)] == ["no_shape", "no_dtype"]


def test_public_array_functions_document_shape_and_dtype() -> None:
    missing = [
        f"{path}:{function.lineno}: {function.name}"
        for path, source in SOURCES.items()
        if ARRAY_TYPE.search(source)  # parsing the other files would take most of the time
        for function in undocumented(source)
    ]
    assert not missing, (
        "give the shapes and dtypes of the arrays in these docstrings:\n" + "\n".join(missing)
    )
