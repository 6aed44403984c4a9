"""A script for torchrun that trains a recipe twice."""

import sys

import quorate

if __name__ == "__main__":
    for steps in (2, 3):
        run = quorate.run(sys.argv[1], workers=2, steps=steps, out=f"{sys.argv[2]}/{steps}")
        assert (run.status, run.result["steps"]) == ("finished", steps)
