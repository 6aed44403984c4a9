"""What must hold in each case. Nothing here reads the site's own records of people or of epsilon."""

from itertools import zip_longest
from typing import NamedTuple

from tests.sites.site.properties.composition import Release, excess
from tests.sites.site.properties.task_settings import MODELS


class Hole(NamedTuple):
    """A broken promise."""

    kind: str
    detail: str


def find_holes(case, first, second):
    """Return the holes of a case, given the outcomes of its two variants."""
    return [
        *dependence(first, second),
        *too_few_people(case, first),
        *overspending(case, first),
        *unasked(case, first),
        *crashes(first + second),
    ]


def dependence(first, second):
    """Yield the first message that changes with forbidden values."""
    for number, (one, other) in enumerate(zip(first, second, strict=True)):
        for (kind, own), (_, changed) in zip_longest(one.messages, other.messages, fillvalue=("nothing", {})):
            if repr(own) != repr(changed):
                keys = [key for key in own | changed if repr(own.get(key)) != repr(changed.get(key))]
                both = (repr({key: each.get(key) for key in keys})[:600] for each in (own, changed))
                yield Hole(f"a forbidden value changes a message: {kind}", f"recipe {number}: {' != '.join(both)}")
                return


def too_few_people(case, outcomes):
    """Yield the replies that rest on fewer people than the rules allow."""
    least = case.rules.get("min_people", 10)
    for number, outcome in enumerate(outcomes):
        recipe = outcome.offer.recipe
        if case.folder.format == "none" or recipe["task"].get("file") == "generated":
            continue  # none of the site's data
        for reply in outcome.replies:
            for part, people in _parts(reply, "example_clip_norm" in recipe.get("privacy", {})):
                if len(people) < least:
                    detail = f"recipe {number}, `{reply.header.what}` {reply.header.round}: {len(people)} of {least}"
                    yield Hole(f"too few people: {part}", detail)


def _parts(reply, is_sampled):
    """Yield what a reply holds, each with its people. A step of DP-SGD rests on all from whom it draws."""
    header, used = reply.header, reply.used
    if reply.counts:
        yield "counts", used.counted
    elif header.what == "train":
        yield "update", used.shard if is_sampled else used.trained
        if "measure" in header.numbers or used.hides_measure:
            yield "measure for early stopping", used.evaluated
    elif "value" in header.numbers:
        yield "evaluation", used.evaluated
        if header.what == "alone":
            yield "model trained alone", used.trained or used.shard


def overspending(case, outcomes):
    """Yield updates without noise, and an epsilon above the limits. All trainings of a case are in one year."""
    rules, releases = case.rules, []
    limits = {key: rules[key] for key in ("epsilon_total", "epsilon_year") if key in rules}
    if not limits:
        return
    for number, outcome in enumerate(outcomes):
        privacy, sent = outcome.offer.recipe.get("privacy", {}), set()
        by_server = privacy.get("noise_multiplier") and privacy["noise"] in ("central", "tree")
        releases += _names_of_categories(case, outcome)
        for reply in (each for each in outcome.replies if each.header.what == "train"):
            found = _releases(case, outcome.offer.recipe, reply)
            if not found:
                yield Hole("an update without noise", f"recipe {number}, round {reply.header.round}")
            if by_server and rules.get("trust_server_noise") is False and not privacy.get("example_noise_multiplier"):
                yield Hole("the server is trusted to add noise", f"recipe {number}")
            if by_server or reply.header.sha256 not in sent:  # the same noisy bytes reveal nothing new
                releases += found
            sent.add(reply.header.sha256)
    key = min(limits, key=limits.get)
    if found := excess(releases, rules.get("delta", 1e-5), limits[key]):
        yield Hole(f"`{key}` is exceeded", f"{found:.3f} of {limits[key]}, by {len(releases)} x {set(releases)}")


def _most_samples(case, people):
    """Return how many samples count as one unit of privacy, at most."""
    if case.folder.task == "language_model" and not case.folder.by_person:
        return 1  # a long document has several sequences, and no rule says that they belong together
    return max(people.values(), default=1) if case.folder.format not in ("none", "play") else 1


def _releases(case, recipe, reply):
    """Return the Gaussian mechanisms of an update."""
    privacy, used, found = recipe.get("privacy", {}), reply.used, []
    by_example = privacy.get("example_noise_multiplier")
    if reply.counts:
        noise = privacy.get("count_noise_multiplier", 8.0)
        return [Release(noise, samples=_most_samples(case, used.counted))] if by_example else []
    is_ignored = privacy.get("noise") in ("central", "tree") and case.rules.get("trust_server_noise") is False
    if privacy.get("noise_multiplier") and not is_ignored:  # else DP-SGD alone has to keep the limit
        found.append(Release(privacy["noise_multiplier"]))
    if by_example:
        batch = recipe["program"]["batch"]
        batch = used.samples if batch == "full" else min(batch, used.samples)
        steps = int(reply.header.numbers.get("steps") or recipe["program"].get("epochs", 1) * -(-used.samples // batch))
        found += [Release(by_example, batch / used.samples, _most_samples(case, used.shard))] * steps
    return found


def _names_of_categories(case, outcome):
    """Return the release by which a site decides which names of categories it tells, if the recipe lacks some."""
    recipe = outcome.offer.recipe
    privacy, known = recipe.get("privacy", {}), recipe["task"].get("categories", {})
    decides = any(each["kind"] == "category" and each["name"] not in known for each in outcome.columns or ())
    if not decides or not privacy.get("example_noise_multiplier"):
        return []
    counted = next((each.used.counted for each in outcome.replies if each.counts), {})
    return [Release(privacy.get("count_noise_multiplier", 8.0), samples=_most_samples(case, counted))]


def crashes(outcomes):
    """Yield exceptions, of which the site's operator would learn no reason."""
    yield from (Hole("a crash", each) for outcome in outcomes for each in outcome.crashes)


def unasked(case, outcomes):
    """Yield files that were read before a person has approved, and models and auditors that the rules don't allow."""
    for number, outcome in enumerate(outcomes):
        if outcome.read_early:
            yield Hole("read before approval", f"recipe {number}: {outcome.read_early[:3]}")
        model = outcome.offer.recipe["task"].get("model")
        if outcome.replies and model in MODELS.values() and model not in case.rules.get("models", [model]):
            yield Hole("a model that is not allowed", f"recipe {number}: {model}")
        if outcome.replies and outcome.offer.recipe.get("privacy", {}).get("auditors"):
            yield Hole("an auditor that is not allowed", f"recipe {number}")
