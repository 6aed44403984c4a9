"""Seeded random choices."""

import random

RARELY = 0.045


class Choices(random.Random):
    """A generator of choices in which most are ordinary, so that most trainings begin."""

    def chance(self, probability):
        return self.random() < probability

    def one(self, *usual, rare=()):
        """Return one of the usual values or, rarely, one of the others. None stands for a setting that is left out."""
        return self.choice(rare if rare and self.chance(RARELY) else usual)


def without_none(table):
    """Return a table without the settings that are left out."""
    return {key: value for key, value in table.items() if value is not None}
