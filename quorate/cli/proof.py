"""The commands for proofs of training, and for audits of a federation's server."""

from __future__ import annotations

import json
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.options import (
    Data,
    Json,
    RunFolder,
    Track,
    err_console,
    is_interactive,
    out_console,
    print_result,
    progress_bar,
)
from quorate.cli.proof_arguments import (
    describe_outcome,
    load_procedure,
    public_key,
    read_claim,
    segment_line,
    verdict_json,
    verdict_lines,
)
from quorate.core.errors import DataError, RecipeError
from quorate.core.files import quote_path
from quorate.core.own_inputs import note_input, require_no_input

if TYPE_CHECKING:
    from quorate.proofs.claim import Claim
    from quorate.proofs.procedure import Procedure
    from quorate.proofs.verification import Tolerance

app = typer.Typer(no_args_is_help=True)

ProofFolder = Annotated[Path, typer.Argument(help="The folder of a proof.", show_default=False)]
Trained = Annotated[
    str,
    typer.Argument(
        metavar="RECIPE",
        help="The agreed training procedure: your own copy of the recipe, or FILE.py:FUNCTION, which returns a `Loop`.",
        show_default=False,
    ),
]
Nonce = Annotated[
    str, typer.Option(help="The verifier's random number for this training run; see `quorate proof nonce`.")
]
Every = Annotated[int, typer.Option(min=1, help="Steps between two checkpoints.")]
WorkersKey = Annotated[
    Path, typer.Option("--key", help="The worker's private key; see `quorate proof key`.", show_default=False)
]
Detect = Annotated[float, typer.Option(help="Required probability of detecting a forgery.")]
Forged = Annotated[float, typer.Option(help="Smallest fraction of forged segments that must be detected.")]
Size = Annotated[
    int | None, typer.Option(metavar="N", help="Number of workers in the run, if it differs from the recipe's.")
]
_ALL = 1 << 30  # segments
_PRINTED = 20  # findings of an audit
_OLD_RULES = "rules: {0.rules} were applied to the whole training"
_PROVE, _VERIFY = "Prove a training run", "Verify a training run"  # groups of commands


@Command("Check privacy and security", 3, "prove that training was done as agreed, and verify proofs")
@app.callback()
def proof() -> None:
    """Prove that a training run was computed as agreed, and verify such proofs by recomputing random segments."""


@app.command(rich_help_panel=_PROVE)
def key(file: Annotated[Path, typer.Argument(help="File for the private key.", show_default=False)]) -> None:
    """Create a worker's private key, and print its public key, which identifies the worker."""
    from quorate.proofs import keys

    out_console.print(keys.create(file).public.hex())


@app.command(rich_help_panel=_VERIFY)
def nonce() -> None:
    """Generate a nonce for one training run by one worker. It rules out replayed proofs and worker-chosen seeds."""
    from secrets import token_hex

    out_console.print(token_hex(32))


@app.command(rich_help_panel=_PROVE)
def record(
    recipe: Annotated[Path, typer.Argument(help="The recipe, a TOML file.", show_default=False)],
    key: WorkersKey,
    nonce: Nonce = "",
    every: Every = 32,
    simulate: Annotated[int | None, typer.Option(metavar="N", help="Simulate N workers.")] = None,
    workers: Annotated[int | None, typer.Option(metavar="N", help="Start N real processes on this machine.")] = None,
    room: Annotated[
        float | None,
        typer.Option(metavar="MB", help="Disk limit for checkpoints; deleted checkpoints are recomputed when needed."),
    ] = None,
    differences: Annotated[
        bool, typer.Option("--differences", help="Store most checkpoints as differences from other checkpoints.")
    ] = False,
    out: Annotated[Path | None, typer.Option(help="Folder for the run. Default: a new folder in runs/.")] = None,
    data: Data = None,
    as_json: Json = False,
    track: Track = None,
) -> None:
    """Run a recipe, and write a proof to the run folder. The seed is derived from the nonce."""
    from quorate.proofs import keys
    from quorate.runs import run, run_folder
    from quorate.runs.proofs import recorder

    if simulate is not None and workers is not None:
        raise RecipeError("--simulate and --workers exclude each other", "give one of them")
    signer, chosen = keys.load(key), run.load_recipe(recipe, None, workers if workers is not None else simulate)
    disk_limit = None if room is None else int(room * 1e6)
    if workers is not None:
        recorder.require_cpu(chosen)
    chosen, more = recorder.enable_proof(chosen, chosen.workers, data, nonce, every, disk_limit, differences)
    for note in recorder.describe_conditions(chosen):
        err_console.print(note, markup=False)
    where = out or run_folder.unused_folder_path(chosen.name)
    try:
        if workers is not None:
            result = run.processes(chosen, workers, where, data, is_interactive(), more)
        else:
            with progress_bar(chosen.steps) as progress:
                result = run.simulate(chosen, chosen.workers, where, data, progress, more=more)
        claim = recorder.finish(where, signer)
    except KeyboardInterrupt:
        if (where / "run.json").exists():
            sign = f"quorate proof sign {quote_path(where)} --key {quote_path(key)}"
            err_console.print(f"to continue: quorate resume {quote_path(where)}\nthen:        {sign}", markup=False)
        raise
    print_result(result | {"proof": str(where / recorder.FOLDER), "root": claim.root}, run_folder.read(where), as_json)
    _print_proof(where, claim)


@app.command(rich_help_panel=_PROVE)
def sign(run: RunFolder, key: WorkersKey) -> None:
    """Sign the proof of a run that `record` has started and `quorate resume` has finished."""
    from quorate.proofs import keys
    from quorate.runs.proofs import recorder

    _print_proof(run, recorder.finish(run, keys.load(key)))


def _print_proof(run: Path, claim: Claim) -> None:
    """Print the proof's folder, its number of checkpoints and the start of its root hash."""
    out_console.print(f"proof:  {run / 'proof'}, {claim.job.checkpoints} checkpoints, root {claim.root[:16]}...")


@app.command(rich_help_panel=_VERIFY)
def show(
    proof: Annotated[Path, typer.Argument(help="The folder of a proof, or its claim.json.", show_default=False)],
    as_json: Json = False,
) -> None:
    """Print the claim of a proof; only its signature is verified."""
    from quorate.core.keys import is_signed

    claim = read_claim(proof)
    if as_json:
        print(claim.model_dump_json())
        return
    job, valid = (
        claim.job,
        is_signed(bytes.fromhex(claim.worker), claim.signing_payload(), bytes.fromhex(claim.signature)),
    )
    lines = {
        "root": claim.root,
        "worker": f"{claim.worker}, signature {'valid' if valid else 'INVALID'}",
        "nonce": job.nonce or "none: it may be a replayed proof",
        "training": f"{job.steps} steps on {job.samples} samples, a checkpoint every {job.every} steps",
        "version": claim.quorate or "0.3 or earlier",
        "platform": ", ".join(f"{name} {value}" for name, value in claim.platform.model_dump().items()),
        **{name: json.dumps(value) for name, value in job.declared.items()},
    }
    for name, value in lines.items():
        out_console.print(f"{name + ':':16} {value!s:.300}", markup=False)


@app.command(rich_help_panel=_VERIFY)
def challenge(
    proof: Annotated[
        Path, typer.Argument(help="A worker's claim.json, or the folder that contains it.", show_default=False)
    ],
    out: Annotated[Path, typer.Option(help="File for the challenge.")] = Path("challenge.json"),
    detect: Detect = 0.99,
    forged: Forged = 0.1,
    ends: Annotated[
        bool,
        typer.Option("--ends", help="Also request the additional checkpoints that `verify --tolerance` needs."),
    ] = False,
    sealed: Annotated[
        bool, typer.Option("--sealed", help="Request a response that is encrypted to a new key.")
    ] = False,
) -> None:
    """Create a challenge: pick random segments whose checkpoints the worker must send.

    The segments are picked after the worker has committed to all checkpoints.
    """
    from quorate.core.files import write_atomically
    from quorate.core.keys import Unsealer
    from quorate.proofs.challenge import draw_challenge, required_segments
    from quorate.proofs.claim import write_document

    note_input(proof / "claim.json")
    require_no_input(out)
    claim, unsealer = read_claim(proof), Unsealer() if sealed else None
    drawn = draw_challenge(
        claim, required_segments(detect, forged), ends, None if unsealer is None else unsealer.public
    )
    if unsealer is not None:
        if out.suffix == ".key":
            raise DataError(f"`{out}` would hold both the challenge and its key", "--out challenge.json")
        write_atomically(out.with_suffix(".key"), unsealer.private.hex().encode(), private=True)
        out_console.print(f"key:       {out.with_suffix('.key')}, needed for `quorate proof verify`", markup=False)
    write_document(out, drawn)
    out_console.print(f"challenge: {out}, {len(drawn.parts)} of {claim.job.checkpoints - 1} segments", markup=False)


def _choose_proof_rules(
    proof: Path, procedure: Procedure, tolerance: Tolerance | None = None
) -> tuple[Procedure, bool]:
    """Return the procedure to verify a complete proof with, and whether it follows an earlier version's rules."""
    from quorate.proofs.response import Proof
    from quorate.runs.proofs.rules import choose_rules

    stored = Proof(proof, procedure)
    return choose_rules(procedure, stored.claim, stored, range(stored.claim.job.checkpoints - 1), tolerance)


@app.command("open", rich_help_panel=_PROVE)
def open_segments(
    proof: ProofFolder,
    challenge: Annotated[Path, typer.Argument(help="The verifier's challenge, a file.", show_default=False)],
    trained: Trained,
    out: Annotated[Path, typer.Option(help="Folder for the response.")] = Path("answer"),
    size: Size = None,
    data: Data = None,
) -> None:
    """Write the response to a challenge: the requested checkpoints, and the openings of their commitments."""
    from quorate.proofs import response
    from quorate.proofs.challenge import Challenge
    from quorate.proofs.claim import read_document

    procedure, _ = _choose_proof_rules(proof, load_procedure(trained, size, data))
    response.respond(response.Proof(proof, procedure), read_document(challenge, Challenge), out)
    total = sum(path.stat().st_size for path in out.iterdir())
    out_console.print(f"response: {out}, {total / 1e6:.1f} MB", markup=False)


@app.command(rich_help_panel=_VERIFY)
def verify(
    proof: Annotated[Path, typer.Argument(help="The folder of a proof, or of a response to a challenge.")],
    trained: Trained,
    nonce: Nonce = "",
    worker: Annotated[str | None, typer.Option(help="The worker's public key. Default: accept any worker.")] = None,
    detect: Detect = 0.99,
    forged: Forged = 0.1,
    everything: Annotated[bool, typer.Option("--all", help="Recompute the whole training run.")] = False,
    claim: Annotated[
        Path | None,
        typer.Option(help="When verifying a response: the claim that the worker sent before the challenge."),
    ] = None,
    challenge: Annotated[Path | None, typer.Option(help="When verifying a response: the challenge file.")] = None,
    key: Annotated[
        Path | None, typer.Option(help="When verifying an encrypted response: the challenge's key file.")
    ] = None,
    tolerance: Annotated[Path | None, typer.Option(help="Tolerance file written by `quorate proof calibrate`.")] = None,
    model: Annotated[
        Path | None,
        typer.Option(
            help="The delivered model, a safetensors file. Default: the run's model, if the proof is in a run folder."
        ),
    ] = None,
    size: Size = None,
    data: Data = None,
    as_json: Json = False,
) -> None:
    """Verify a proof by recomputing random segments of the training. Exit status 1 unless it is accepted."""
    from quorate.core.keys import Unsealer
    from quorate.proofs import response
    from quorate.proofs import verification as verifier
    from quorate.proofs.calibration import Calibration
    from quorate.proofs.challenge import Challenge, draw_challenge, required_segments
    from quorate.proofs.claim import read_document
    from quorate.proofs.keys import read_key
    from quorate.runs.proofs.rules import choose_rules

    procedure = load_procedure(trained, size, data)
    allowed = None if tolerance is None else read_document(tolerance, Calibration).tolerance
    if (claim is None) != (challenge is None):
        raise DataError(
            "a response is verified with the claim and the challenge that came before it", "--claim --challenge"
        )
    if claim is not None and challenge is not None:
        commitment, drawn = read_claim(claim), read_document(challenge, Challenge)
        if drawn.claim != commitment.id:
            raise DataError(f"the challenge in `{challenge}` is for another claim than `{claim}`")
        unsealer = None if key is None else Unsealer(read_key(key))
        checkpoints: response.CheckpointSource = response.ReceivedResponse(proof, drawn, unsealer)
        procedure, old_rules = choose_rules(procedure, commitment, checkpoints, drawn.parts, allowed)
    else:
        commitment = read_claim(proof)
        procedure, old_rules = _choose_proof_rules(proof, procedure, allowed)
        checkpoints = response.Proof(proof, procedure, commitment)
        drawn = draw_challenge(commitment, _ALL if everything else required_segments(detect, forged))
    of_run = proof.absolute().parent / "parameters.safetensors"
    model = of_run if model is None and of_run.exists() else model
    verified = count(1)

    def print_segment(segment: verifier.SegmentResult) -> None:
        """Print the result of a segment that differs; the verdict counts the equal ones."""
        show_progress(next(verified), {})
        is_equal = segment.error is None and segment.exact and not segment.distance
        if not as_json and not is_equal:
            out_console.print(segment_line(commitment.job, segment), markup=False)

    with progress_bar(len(drawn.parts), label="verifying") as show_progress:
        verdict = verifier.verify(
            commitment,
            checkpoints,
            drawn.parts,
            procedure,
            nonce=nonce,
            worker=None if worker is None else public_key(worker),
            model=model,
            tolerance=allowed,
            on_segment=print_segment,
        )
    if as_json:
        print(verdict_json(verdict, old_rules))
    else:
        if old_rules:
            out_console.print(_OLD_RULES.format(procedure))
        for line in verdict_lines(commitment, verdict):
            out_console.print(line, markup=False)
        if verdict.accepted and model is None:
            err_console.print("note: no delivered model was compared with the proven one; pass it as --model FILE")
    if not verdict.accepted:
        raise typer.Exit(1)


@app.command(rich_help_panel=_VERIFY)
def calibrate(
    trained: Trained,
    every: Every = 32,
    parts: Annotated[
        int, typer.Option(min=1, help="Number of segments to compute twice, starting with the first.")
    ] = 4,
    out: Annotated[Path, typer.Option(help="File for the result.")] = Path("tolerance.json"),
    size: Size = None,
    data: Data = None,
) -> None:
    """Measure how rounding errors affect honest training runs, to get a tolerance for `verify` on other machines."""
    from quorate.proofs.calibration import calibrate as measure
    from quorate.proofs.claim import write_document

    def print_segment(segment: int, distance: float) -> None:
        """Print the relative distance measured for one training segment to standard error."""
        err_console.print(f"segment {segment + 1}: relative distance {distance:.3g}", markup=False)

    calibration = measure(load_procedure(trained, size, data), every, parts, on_segment=print_segment)
    write_document(out, calibration)
    out_console.print(
        f"tolerance: relative distance {calibration.weights:.3g}; with other seeds it is {calibration.reference:.3g}"
    )
    out_console.print(f"written:   {out}", markup=False)
    _ = calibration.tolerance  # raises if it is useless


@app.command(rich_help_panel=_VERIFY)
def dispute(
    one: ProofFolder,
    other: ProofFolder,
    trained: Trained,
    size: Size = None,
    data: Data = None,
) -> None:
    """Compare two proofs of the same training run, and report which is wrong.

    The first segment that differs is recomputed.
    """
    from quorate.proofs.dispute import Prover, settle

    agreed = load_procedure(trained, size, data)
    procedure, old_rules = _choose_proof_rules(one, agreed)
    if old_rules != _choose_proof_rules(other, agreed)[1]:
        raise DataError(
            "only one of the two proofs follows the rules of an earlier version, so they can't be compared",
            "check each with `quorate proof verify --all`",
        )
    if old_rules:
        out_console.print(_OLD_RULES.format(procedure))
    provers = Prover(one, procedure), Prover(other, procedure)
    for line in describe_outcome(settle(*provers, procedure), (one, other), provers[0].claim.job.steps):
        out_console.print(line, markup=False)


@app.command("audit-server", rich_help_panel=_VERIFY)
def audit_server(
    run: RunFolder,
    said: Annotated[
        list[Path] | None,
        typer.Option(
            "--said",
            help="A client's records of its replies: said.jsonl, or the client's folder; may be repeated. By default,"
            " all records in the run's folder.",
            show_default=False,
        ),
    ] = None,
    tolerance: Annotated[
        float,
        typer.Option(min=0, help="Largest allowed relative error of a server step; 0 requires bit-identical results."),
    ] = 0.0,
    data: Data = None,
    as_json: Json = False,
) -> None:
    """Check whether a federation's server has aggregated the clients' replies correctly; exit status 1 if not."""
    from quorate.runs.proofs.server_audit import audit

    report = audit(run, said or (), data, tolerance)
    records = f"{report.client_records} clients' records checked" if report.client_records else "no clients' records"
    steps = "all server steps recomputed" if report.steps else "no server step recomputed, as replies are not archived"
    out_console.print(f"{report.rounds} rounds with {report.replies} replies: {records}; {steps}", markup=False)
    for finding in report.findings[:_PRINTED]:
        out_console.print(str(finding), markup=False)
    if len(report.findings) > _PRINTED:
        out_console.print(f"... and {len(report.findings) - _PRINTED} more")
    out_console.print("FAILED: the server has deviated from the protocol" if report.findings else "passed")
    if as_json:
        print(json.dumps(report.to_json()))
    if report.findings:
        raise typer.Exit(1)
