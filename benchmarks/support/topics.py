"""The topics and questions of the benchmark pages, and which benchmarks measure times."""

from __future__ import annotations

from typing import NamedTuple


class Section(NamedTuple):
    """A user's question, and the benchmark that answers it.

    Args:
        benchmark: name of the script.
        omit: glob patterns of the tables, rows and columns that the answer does not need. Keep the worst case.
        digits: significant digits of the numbers that have no stored spread or text.
        first: glob patterns of the tables that come first, in this order.
        sort: glob patterns of the tables whose rows are sorted by their names, up to the first colon.
        one_seed: glob patterns of the tables that come from a single seed, which their titles then say.
    """

    benchmark: str
    question: str
    omit: tuple[str, ...] = ()
    digits: int = 3
    first: tuple[str, ...] = ()
    sort: tuple[str, ...] = ()
    one_seed: tuple[str, ...] = ()


class Topic(NamedTuple):
    """One page of `docs/benchmarks/`.

    Args:
        page: name of the page's file.
        findings: the topic's line in the summary.
    """

    title: str
    page: str
    findings: str
    sections: tuple[Section, ...]


WORKLOADS = {
    "Ordinary scripts": "ordinary_workloads",
    "Accumulating scripts": "accumulating_workloads",
    "The panel of optimizers": "panel_workloads",
    "Parties with their own data": "party_workloads",
}
"""The sections of the page of workloads, and the module in `support/` that defines the workloads of each."""

TOPICS = (
    Topic(
        "Slow links",
        "slow-links.md",
        "With `split_work`, ordinary scripts end two to two and a half times sooner on eight machines with slow links,"
        " and few of their models are worse. Scripts that accumulate reach one machine's quality"
        " three to seven times sooner at 32 bits or more. On the slowest links, a short run is faster on one"
        " machine. On loopback, uncompressed training is about as fast as DDP, and fixed codecs are slower.",
        (
            Section("finish_sooner", "How much sooner does an ordinary script end?"),
            Section("divided_steps", "How much sooner does a script that accumulates end?", first=("eight machines*",)),
            Section("coding_cost", "How long does coding a gradient take?"),
            Section("rehearsal", "How near is a rehearsal's time to the real one?"),
            Section("panel", "Is the model as good with any optimizer?", first=("the panel", "* workloads, *")),
            Section("unequal_machines", "What do unequal or many machines gain?"),
            Section(
                "nodes",
                "What do nodes with several GPUs gain?",
                first=("whole models, process group", "whole models*", "*FSDP2*"),
                sort=("whole models*", "*FSDP2*"),
            ),
            Section("own_data", "Do parties get the pooled model?"),
            Section("masked_scripts", "What do masks cost a script?", one_seed=("*",)),
            Section(
                "eight_machines",
                "What do up to eight machines gain without `split_work`?",
                omit=("held-out loss", "time"),
            ),
            Section(
                "second_machine",
                "What does a second machine gain with larger models?",
                omit=("time in the script's computation", "gain by processor time"),
                digits=2,
            ),
            Section("pairs", "Does a slower second machine help?", omit=("all 6 pairs",), digits=2, one_seed=("*",)),
            Section("saving_cost", "What do evaluations and checkpoints cost?", digits=3),
            Section("rented_machines", "What if rented machines fail or lie?", digits=2, one_seed=("*",)),
            Section("replaced_machines", "What if every machine is replaced?"),
            Section(
                "slow_links",
                "How much faster than DDP is compression?",
                omit=("`sampled_k`, 1 %",),
                digits=2,
                first=("speed relative*", "steps per second"),
                one_seed=("* training steps",),
            ),
            Section("overlap", "Is uncompressed training as fast as DDP?"),
            Section(
                "frameworks", "What do Lightning and the Trainer gain?", omit=("time to the validation loss",), digits=2
            ),
            Section(
                "diloco_table",
                "How much loss does DiLoCo trade for traffic?",
                omit=("loss", "*, 2 processes, *", "*period 15*", "*period 60*", "*period 30, 2 bits"),
                digits=2,
                one_seed=("2 layers*",),
            ),
            Section("selection", "How fast do sparse codecs select entries?", omit=("25,000,000*",), digits=2),
            Section(
                "collectives", "When is gloo's all-reduce the fastest?", omit=("100 kB", "1 Gbit/s*", "100 Mbit/s*")
            ),
        ),
    ),
    Topic(
        "The papers' experiments",
        "papers.md",
        "Few of the papers' claims hold without conditions, and several don't hold in our experiments. The page shows"
        " each published figure beside ours.",
        (
            Section("papers", "Does Quorate reproduce published results?", first=("verdict",), sort=("measurement",)),
            Section("draco_table", "Is DRACO faster than the geometric median?", digits=2),
            Section("sparsifiers", "Is GaussianK as accurate as exact top-k?"),
            Section("periods", "Does an adaptive averaging period (ADPSGD) help?", omit=("training loss",)),
            Section("dedloc", "Does DeDLOC average faster on unequal links?"),
            Section("nopeek", "Does NoPeek hide the inputs, and keep the accuracy?"),
            Section("split_inference", "Is split inference faster than the cloud alone?", first=("mean gain*",)),
            Section("servers", "Do several parameter servers help, and may one fail?"),
            Section("honest_proofs", "Do honest proofs of learning pass, and is checking cheap?"),
        ),
    ),
    Topic(
        "Accuracy",
        "accuracy.md",
        "The default table model is close to boosted trees on most tables. Vertical learning is as accurate as a"
        " logistic regression. Sparse codecs cost accuracy in short runs.",
        (
            Section("default_tables", "How good is the default model for tables?"),
            Section("vertical_tables", "Is vertical learning as accurate as a logistic regression?"),
            Section("accuracy", "How much accuracy does a codec cost?"),
            Section(
                "comparisons",
                "Can I trust the intervals of `quorate compare`?",
                omit=(
                    "uniform",
                    "log-normal, sigma = 0.5",
                    "exponential",
                    "10 seeds",
                    "3 methods*",
                    "8 methods, four*",
                    "8 methods, each 4*",
                    "SD 0.01",
                    "SD * for *",
                    "of 2,000 comparisons*",
                ),
            ),
        ),
    ),
    Topic(
        "Diagnosis",
        "diagnosis.md",
        "The diagnosis finds the cause of most bad runs, and rarely names a wrong one.",
        (Section("diagnosis", "How often does the diagnosis find the cause of a bad run?"),),
    ),
    Topic(
        "The simulator",
        "simulator.md",
        "Predicted step times are close where the link is the limit. They are too short where the processor is, and"
        " on some saturated links.",
        (
            Section("fidelity", "How accurate is the predicted step time?", omit=("*, 2 ranks*",)),
            Section("simulator", "How many workers can I simulate?", omit=("speed-up over one by one",)),
            Section("advice", "Does `quorate advise` pick the fastest strategy?"),
        ),
    ),
    Topic(
        "Real processes",
        "processes.md",
        "Elastic runs continue within about a second of a failure. On fast links, `quorate.distributed` is about as"
        " fast as DDP.",
        (
            Section("loop_cost", "What does `quorate.distributed` cost in time and memory?", digits=2),
            Section("churn", "How long does training pause when a worker fails or joins?"),
        ),
    ),
    Topic(
        "Large models",
        "large-models.md",
        "One worker needs about the memory of a plain loop, but more CPU time. Sharding and pipelines train models"
        " that do not fit into one process.",
        (
            Section("plain_loop", "What does a recipe cost over a plain loop?", digits=2),
            Section("text_classifier", "Is the task `text` as fast and accurate as transformers' Trainer?"),
            Section("frozen_weights", "How much memory do frozen weights need with LoRA?", digits=2),
            Section("memory_forecast", "How accurate is the memory forecast of `quorate check`?", omit=("error",)),
            Section("corpus_memory", "How much memory does tokenising need?"),
            Section("sharded_memory", "Can I train a model that exceeds one process's memory?"),
            Section("pipeline_speed", "Are pipelines as fast as PyTorch's?"),
            Section("language_machines", "How fast does a split language model generate text?", digits=2),
            Section(
                "gpu_steps",
                "Does `auto` keep a GPU busy?",
                omit=("operators", "launches", "waits of the host"),
                digits=2,
            ),
            Section("click_streams", "Is click prediction as fast as Vowpal Wabbit?"),
        ),
    ),
    Topic(
        "Federations",
        "federations.md",
        "Simulated rounds are faster than a plain loop and than other simulators. Real rounds with large models are"
        " several times as slow as bare sockets.",
        (
            Section(
                "fedavg_table",
                "How fast does a federation learn, and does it beat training alone?",
                omit=("test accuracy, labels*", "*E = 5", "2NN, IID, E = 1"),
            ),
            Section("language_sites", "Do sites adapt a language model better together?"),
            Section("federated_speed", "How fast is a simulated round, compared with other simulators?", digits=2),
            Section("federation", "How long is a real round, and what do failures cost?"),
            Section("flower", "How long is a round on Flower's runtime?"),
            Section("large_rounds", "What does a round with a 500 MB model cost?", digits=2),
            Section(
                "host_costs",
                "What does `federation=` cost the server and a worker?",
                omit=("for comparison", "*, 3 workers"),
                digits=2,
            ),
            Section("sharded_nodes", "How much memory does a process with FSDP2 need for `federation=`?", digits=2),
            Section("volunteers", "How do volunteers compare with hivemind?", digits=2),
        ),
    ),
    Topic(
        "Studies of several sites",
        "studies.md",
        "Regressions under secure aggregation equal statsmodels on the pooled rows, and intervals have about their"
        " nominal coverage. Under default rules, 9 of 12 textbook analyses come back as asked.",
        (
            Section("skewed", "Are models with skewed columns exact?"),
            Section("textbook", "Do textbook analyses come back as R computes them?"),
            Section(
                "heart",
                "Does the manual's study of four hospitals match the pooled rows?",
                omit=("commands typed*", "rounds of*"),
            ),
            Section("regressions", "Do regressions equal statsmodels?", omit=("rounds",)),
            Section("data_checks", "Do the checks of the data stop faulty studies, and let clean ones run?"),
            Section("regression_intervals", "Do a regression's intervals hold if the data are not a textbook's?"),
            Section(
                "intervals",
                "Do the 95 % intervals of validation metrics hold?",
                omit=(
                    "pooled AUC against*",
                    "AUC intervals that*",
                    "three classes*",
                    "*: observed/expected",
                    "*: Brier score",
                    "*: s*ity",
                    "*: accuracy",
                    "*: M*",
                    "*: R2",
                    "*: mean error",
                    "numbers: [cg]*",
                    "counts: [Rg]*",
                    "survival: gain",
                    "two classes: cal*",
                ),
            ),
            Section(
                "cohort",
                "Do small counts stay hidden, and how exact are survival curves?",
                omit=("grid points",),
                digits=2,
            ),
        ),
    ),
    Topic(
        "Robustness",
        "robustness.md",
        "Every robust rule loses accuracy under its strongest attack. Redundancy codes lose none, but compute each"
        " gradient several times.",
        (
            Section(
                "defences",
                "Which defence keeps the most accuracy under attack?",
                omit=("strongest attack",),
            ),
            Section(
                "aggregators",
                "How fast is robust aggregation, compared with ByzFL?",
                omit=("time", "*extra memory", "MDA", "SMEA"),
            ),
        ),
    ),
    Topic(
        "Proofs of training",
        "proofs.md",
        "Our forgeries that pass the original proof of learning are rejected by Quorate's. Across processors,"
        " changes of the size of rounding errors pass.",
        (
            Section(
                "proofs", "What does a proof of training cost?", omit=("dispute", "additional CPU time", "hashing*")
            ),
            Section("forgeries", "Which forged proofs are rejected?", omit=("Quorate", "honest proofs")),
            Section(
                "rounding",
                "What passes if the verifier has another processor?",
                omit=(
                    "outliers",
                    "median distance",
                    "wide MLP*",
                    "MLP, learning*",
                    "MLP, float64",
                    "MLP, autocast",
                    "*momentum",
                    "0.1 % in all*",
                ),
            ),
            Section(
                "encrypted_forgeries",
                "Which forgeries do proofs on encrypted data detect?",
                omit=("a *", "an *", "*training*", "fewer steps", "0.001*"),
            ),
            Section(
                "encrypted_costs",
                "What do proofs on encrypted data cost?",
                omit=("key holder's*", "plain proof, 40,960*", "secure aggregation, 40,960*"),
                digits=2,
            ),
        ),
    ),
    Topic(
        "Privacy",
        "privacy.md",
        "Unprotected updates reveal training images. Masks are cheap, homomorphic encryption is not, and differential"
        " privacy costs some points of accuracy.",
        (
            Section(
                "gradient_inversion",
                "Can a server recover training images from updates?",
                omit=("*noise 0.1",),
            ),
            Section("membership", "Can an attacker tell who was in the training data?", omit=("TPR at 1 % FPR",)),
            Section("secure_aggregation", "What does secure aggregation cost?", digits=2),
            Section("homomorphic", "What does homomorphic encryption cost?", digits=2),
            Section("differential_privacy", "How much accuracy does differential privacy cost?"),
            Section("private_parties", "Do parties with an epsilon get the model of pooled DP-SGD?"),
            Section("default_masks", "What do masks cost the README's federations?", digits=2),
            Section("private_step", "What does a private step cost beside Opacus?"),
            Section("nopeek_noise", "Does NoPeek with noise hide the inputs of split learning?"),
            Section("two_party_prediction", "What does private prediction cost?", omit=("simulated time*",), digits=2),
            Section("private_prediction", "Do helper servers send less than SPU?", omit=("test images", "rounds")),
        ),
    ),
)

_TIMED = (
    *("slow_links.slow_links --only speed", "slow_links.pairs", "slow_links.overlap", "slow_links.frameworks"),
    *("slow_links.selection", "slow_links.collectives", "slow_links.second_machine", "slow_links.rented_machines"),
    *("slow_links.eight_machines", "slow_links.saving_cost", "simulator.fidelity", "simulator.simulator"),
    *("slow_links.finish_sooner", "slow_links.divided_steps", "slow_links.coding_cost", "slow_links.nodes"),
    "slow_links.rehearsal",
    *("processes.churn", "processes.loop_cost", "large_models.gpu_steps", "federations.host_costs"),
    *("large_models.text_classifier", "large_models.plain_loop", "large_models.click_streams"),
    *("large_models.pipeline_speed", "large_models.language_machines --only speed"),
    *("large_models.language_machines --only network", "federations.federated_speed", "federations.federation"),
    *("federations.large_rounds", "federations.flower", "federations.volunteers", "robustness.aggregators"),
    *("proofs.proofs", "proofs.encrypted_costs", "privacy.secure_aggregation"),
    *("privacy.homomorphic", "privacy.two_party_prediction"),
    *("published.draco_table --only time", "published.sparsifiers --only time", "published.periods --only time"),
    *("published.split_inference --only time", "published.honest_proofs --only time"),
    *("published.dedloc", "published.servers"),
)


def is_timed(command: str) -> bool:
    """Return whether the tables of a benchmark's command contain wall or CPU times, or ratios of them."""
    return any(f"{command} ".startswith(f"python -m benchmarks.{each} ") for each in _TIMED)
