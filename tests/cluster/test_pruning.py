import os
import time

import pytest

from tests.cluster import pruning

HOUR, DAY = 3600, 86400


@pytest.fixture
def entry(tmp_path):
    """Make a file, or a folder with one in it, that was used so many seconds ago."""

    def entry(name, seconds, *, folder=False):
        path = tmp_path / name
        if folder:
            path.mkdir()
            (path / "kubectl").touch()
        else:
            path.touch()
        os.utime(path, (time.time() - seconds,) * 2)
        return path

    return entry


def test_programs_that_nobody_used_for_long_go(entry, tmp_path):
    old, together, used = (
        entry(name, days * DAY, folder=True)
        for name, days in (("0" * 16, 31), ("0" * 16 + "-" + "3" * 16, 31), ("1" * 16, 29))
    )
    images, partial = (
        entry("images", 99 * DAY, folder=True),
        entry("2" * 16 + ".partial", 99 * DAY, folder=True),
    )
    pruning.prune_programs(tmp_path)
    assert [path.exists() for path in (old, together, used, images, partial)] == [
        False,
        False,
        True,
        True,
        True,
    ]


def test_unpacked_images_stay_while_a_cluster_may_use_them(entry, tmp_path):
    old, used, lock = (
        entry("0" * 16, 7 * HOUR, folder=True),
        entry("1" * 16, 2 * HOUR, folder=True),
        entry("lock", DAY),
    )
    pruning.prune_image_stores(tmp_path)
    assert [path.exists() for path in (old, used, lock)] == [False, True, True]


def test_of_archives_the_newest_stay_and_what_was_used_within_the_hour(entry, tmp_path):
    busy = [entry(f"worker-{number:012x}.tar", number * HOUR / 8) for number in range(5)]
    rest = [entry(f"worker-{number:012x}.tar", number * HOUR) for number in (5, 6)]
    other = entry(f"worker-numpy-{1:012x}.tar", 9 * HOUR)
    pruning.prune_archives(tmp_path, "worker")
    assert [path.exists() for path in busy] == [True] * 5
    assert [path.exists() for path in rest] == [False] * 2
    assert other.exists()
    pruning.mark_used(other)
    old = entry(f"worker-numpy-{2:012x}.tar", 31 * DAY)
    pruning.prune_archives(tmp_path, "worker-numpy")
    assert (other.exists(), old.exists()) == (True, False)


def test_frequent_changes_of_the_code_do_not_fill_the_disk_with_unpacked_images(entry, tmp_path):
    stores = [
        entry(f"{number:016x}", hours * HOUR, folder=True)
        for number, hours in enumerate((0, 0.5, 1, 2, 3))
    ]
    pruning.prune_image_stores(tmp_path)
    assert [path.exists() for path in stores] == [True, True, True, False, False]
