"""The topics of the benchmark pages, and which benchmarks measure times."""

from __future__ import annotations

from typing import NamedTuple


class Topic(NamedTuple):
    """One page of `docs/benchmarks/`.

    Args:
        page: name of the page's file.
        findings: the topic's line in the summary. It has no figures, since each stands only once.
        benchmarks: names of the scripts, in the order of the page.
    """

    title: str
    page: str
    findings: str
    benchmarks: tuple[str, ...]


TOPICS = (
    Topic(
        "Slow links",
        "slow-links.md",
        "With `auto`, eight machines on slow links gain over half of what a perfect network would give. On the slowest"
        " links, a short run is faster on one machine. On loopback, uncompressed training is about as fast as DDP,"
        " and fixed codecs are slower.",
        (
            *("eight_machines", "gain_chart", "second_machine", "saving_cost", "rented_machines"),
            *("slow_links", "pairs", "skewed_data", "two_sites", "overlap", "frameworks"),
            *("hot_path", "selection", "collectives", "unequal_links", "diloco_table"),
        ),
    ),
    Topic(
        "Accuracy",
        "accuracy.md",
        "Synchronous training equals a plain loop up to rounding. Sparse codecs and long averaging periods cost"
        " accuracy in short runs.",
        ("papers", "accuracy", "default_tables", "periods", "easgd", "batch_norm", "convex", "comparisons"),
    ),
    Topic(
        "Diagnosis",
        "diagnosis.md",
        "The diagnosis finds the cause of most bad runs, and rarely names a wrong one.",
        ("diagnosis",),
    ),
    Topic(
        "The simulator",
        "simulator.md",
        "Predicted step times are close where the link is the limit. They are too short where the processor is, and"
        " on some saturated links.",
        ("fidelity", "simulator", "consensus", "advice", "advice_on_networks"),
    ),
    Topic(
        "Real processes",
        "processes.md",
        "Elastic runs continue within about a second of a failure. Resumed runs end with the same bits.",
        ("server", "staleness", "churn", "kill_and_resume", "own_projects", "loop_cost"),
    ),
    Topic(
        "Large models",
        "large-models.md",
        "One worker needs about the memory of a plain loop, but more CPU time. Sharding and pipelines train models"
        " that do not fit into one process.",
        (
            *("plain_loop", "frozen_weights", "billion", "memory_forecast", "click_streams", "pipeline_speed"),
            *("pipelines", "sharded_memory", "sharded_sites", "placement", "serving", "language_machines"),
            *("corpus_memory", "gpu_steps", "text_classifier"),
        ),
    ),
    Topic(
        "Federations",
        "federations.md",
        "Simulated rounds are faster than a plain loop and than other simulators. Real rounds with large models are"
        " several times as slow as bare sockets.",
        (
            *("federated_speed", "backward_passes", "federated_scale", "fedavg_table", "federation", "large_rounds"),
            *("flower", "volunteers", "tables", "language_sites", "host_costs", "real_gpt2"),
        ),
    ),
    Topic(
        "Studies of several sites",
        "studies.md",
        "Regressions under secure aggregation equal statsmodels on the pooled rows, and intervals have about their"
        " nominal coverage. Under default rules, 10 of 12 textbook analyses have R's coefficients; one of these"
        " withholds a point of a curve.",
        ("textbook", "heart", "regressions", "intervals", "cohort"),
    ),
    Topic(
        "Robustness",
        "robustness.md",
        "Every robust rule loses accuracy under its strongest attack. Redundancy codes lose none, but compute each"
        " gradient several times.",
        (
            *("defences", "aggregators", "attacks_on_vectors", "equivocation", "draco", "draco_same", "draco_table"),
            *("blind_vote", "reactive"),
        ),
    ),
    Topic(
        "Proofs and audits",
        "proofs.md",
        "Forgeries that pass the original proof of learning are rejected. Across processors, changes of the size of"
        " rounding errors pass.",
        (
            *("proofs", "forgeries", "rounding", "audits"),
            *("encrypted_forgeries", "encrypted_costs", "encrypted_hospitals"),
        ),
    ),
    Topic(
        "Privacy",
        "privacy.md",
        "Unprotected updates reveal training images. Masks are cheap, homomorphic encryption is not, and differential"
        " privacy costs some points of accuracy.",
        (
            *("secure_aggregation", "drop_outs", "homomorphic", "private_prediction", "two_party_prediction"),
            *("differential_privacy", "membership", "gradient_inversion", "nopeek"),
        ),
    ),
)

_TIMED = (
    *("slow_links.slow_links --only speed", "slow_links.pairs", "slow_links.two_sites", "slow_links.overlap"),
    *("slow_links.frameworks", "slow_links.hot_path", "slow_links.selection"),
    *("slow_links.collectives", "slow_links.second_machine", "slow_links.rented_machines"),
    *("slow_links.eight_machines", "slow_links.saving_cost"),
    *("simulator.fidelity", "simulator.simulator", "simulator.advice_on_networks"),
    *("processes.server", "processes.staleness", "processes.churn", "processes.own_projects"),
    *("processes.loop_cost", "large_models.gpu_steps", "federations.host_costs", "large_models.text_classifier"),
    *("large_models.plain_loop", "large_models.click_streams", "large_models.pipeline_speed"),
    *("large_models.language_machines --only speed", "large_models.language_machines --only network"),
    *("federations.federated_speed", "federations.backward_passes", "federations.federated_scale"),
    *("federations.federation", "federations.large_rounds", "federations.flower", "federations.volunteers"),
    *("robustness.aggregators", "robustness.draco_table", "robustness.blind_vote"),
    *("proofs.proofs", "proofs.encrypted_costs", "proofs.encrypted_hospitals", "privacy.secure_aggregation"),
    *("privacy.homomorphic", "privacy.two_party_prediction"),
)


def is_timed(command: str) -> bool:
    """Return whether the tables of a benchmark's command contain wall or CPU times, or ratios of them."""
    return any(f"{command} ".startswith(f"python -m benchmarks.{each} ") for each in _TIMED)
