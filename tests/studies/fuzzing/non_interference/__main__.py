"""``python -m tests.studies.fuzzing.non_interference SEED`` replays a history with its logs and
messages, and ``START STOP`` runs a range.
"""

import sys
import time

from tests.studies.fuzzing.non_interference.checks import check, check_seeds, find_shallow
from tests.studies.fuzzing.non_interference.histories import History
from tests.studies.fuzzing.non_interference.world import play


def replay(seed):
    history = History(seed)
    worlds = [play(history, records) for records in history.records]
    print(history.kind, history.policy, history.welcome, sep="\n")
    for move, *sent in zip(history.moves, *worlds, strict=True):
        print(move)
        for records, messages in enumerate(sent):
            for message in messages:
                print(
                    f"    world {records}:",
                    {name: value for name, value in message.items() if value},
                )
    problems, _ = check(history, worlds)
    print("\n".join(problems) or "no problem")
    return int(bool(problems))


def main(arguments):
    if len(arguments) == 1:
        return replay(*arguments)
    seeds, began = range(*arguments), time.process_time()
    found, reached = check_seeds(seeds)
    for seed, problems in found.items():
        print(f"{seed}: {'; '.join(problems)}")
    if shallow := find_shallow(reached):
        print(f"too few histories get as far as a result: {', '.join(shallow)}")
    for kind, counts in reached.items():
        print(
            f"{kind}: {counts.pop('histories')} histories, "
            f"{', '.join(f'{count} with {name}' for name, count in sorted(counts.items()))}"
        )
    milliseconds = 1000 * (time.process_time() - began) / len(seeds)
    print(
        f"{len(found)} of {len(seeds)} histories have a problem; {milliseconds:.0f} ms of "
        "processor time per history"
    )
    return int(bool(found or shallow))


if __name__ == "__main__":
    sys.exit(main([int(argument) for argument in sys.argv[1:]]))
