"""``python -m tests.fuzzing SEED`` replays a history with the workers' logs, and ``START STOP``
runs a range.
"""

import sys
import time

from tests.fuzzing.histories import play, play_quietly


def main(arguments):
    if len(arguments) == 1:
        seen = play(arguments[0])
        print(
            seen.find_leak() or f"no leak in {len(seen.uploads)} uploads and {len(seen.sums)} sums"
        )
        return 0
    seeds, began, leaks, sums = range(*arguments), time.process_time(), 0, 0
    for seed in seeds:
        seen = play_quietly(seed)
        sums += len(seen.sums)
        if leak := seen.find_leak():
            leaks += 1
            print(f"{seed}: {leak}", flush=True)
    milliseconds = 1000 * (time.process_time() - began) / len(seeds)
    print(
        f"{leaks} of {len(seeds)} histories leak; {sums} sums were unmasked; {milliseconds:.0f} "
        "ms of processor time per history"
    )
    return int(leaks > 0)


if __name__ == "__main__":
    sys.exit(main([int(argument) for argument in sys.argv[1:]]))
