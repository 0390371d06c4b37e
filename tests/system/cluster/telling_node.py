"""A node that prints a line for each held command and each confirmed offer, of which nothing is stored."""

from holdfast_cluster.cli.main import main
from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from holdfast_partition_processor.leader.proposing import send_loop

HELD, CONFIRMED = "a command is held for the next send", "an offered output is stored"


def telling(line, method):
    def tell(*arguments):
        print(line, flush=True)
        return method(*arguments)

    return tell


if __name__ == "__main__":
    send_loop.TURN_SECONDS = send_loop.HOLD_SECONDS_MAX  # The sends of a busy machine also count as a loop.
    send_loop.SendLoop.hold = telling(HELD, send_loop.SendLoop.hold)
    Attempt.confirm_offer = telling(CONFIRMED, Attempt.confirm_offer)
    main()
