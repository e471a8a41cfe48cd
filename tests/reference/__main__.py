"""Compare random jobs with the reference: ``python -m tests.reference SEED`` replays one, and
``START STOP [STEP]`` runs a range.
"""

import sys
import time

from tests.reference.compare import check_seed


def main(arguments, check=check_seed):
    if len(arguments) == 1:
        check(arguments[0])
        return 0
    seeds, began, failed = range(*arguments), time.process_time(), 0
    for seed in seeds:
        try:
            check(seed)
        except Exception as error:  # noqa: BLE001 - list all seeds that fail
            failed += 1
            print(
                f"{seed}: {type(error).__name__}: {' '.join(str(error).split())[:200]}", flush=True
            )
    print(
        f"{failed} of {len(seeds)} jobs differ; "
        f"{1000 * (time.process_time() - began) / len(seeds):.0f} ms of processor time per job"
    )
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main([int(argument) for argument in sys.argv[1:]]))
