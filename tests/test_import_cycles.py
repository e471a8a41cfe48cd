"""No file imports itself through others, not even in a function or only for its types."""

from graphlib import TopologicalSorter

import grimp

from support.extension import PACKAGES


def test_files_have_no_import_cycle():
    graph = grimp.build_graph(*(package.name for package in PACKAGES), cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert imports["fedcore.coordinator.main"]
    TopologicalSorter(imports).prepare()  # its error lists the files of a cycle
