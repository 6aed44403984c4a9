"""One process of one phase, as the supervisor starts it."""

from quorate.cli.machine_check.phases import main

if __name__ == "__main__":
    main()
