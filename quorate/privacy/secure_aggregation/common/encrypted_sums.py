"""Summation of encrypted updates, and the checks that key holders make before they decrypt a sum.

A ciphertext does not show which terms were added to it. So the server lists the uploads of a sum, with their clients'
signatures. With OpenFHE, the key holders first recompute the sum, each for some of the ciphertexts, and sign the parts
that are correct. Only the second polynomial of a ciphertext matters for this: the server learns nothing by altering the
first.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.keys import KEY_BYTES, SIGNATURE_BYTES, is_signed
from quorate.core.messages import Message, Ragged
from quorate.privacy.homomorphic.scheme import PART, Scheme, as_bytes
from quorate.privacy.secure_aggregation import (
    MAX_WEIGHT,
    InvalidUploads,
    NotRecoverable,
    Participant,
    Phase,
    Refused,
    Steps,
    Upload,
)
from quorate.privacy.secure_aggregation.common.joint_key import groups, held_key
from quorate.privacy.secure_aggregation.common.members import require_member

DIGEST = 32
PROOF = KEY_BYTES + DIGEST + 8 + SIGNATURE_BYTES
"""Bytes of a client's identity, the joint key's name, the upload's number, and the signature of the ciphertexts."""
MOST_TERMS = 512
"""The maximum number of ciphertexts sent to a key holder at a time for recomputing a sum: 200 MB."""
FAULTS = ("", "its ciphertexts are not signed, or made with another public key", "its identity has changed")


def largest_weight(clients: int) -> int:
    """Return the largest possible total of the update weights in one sum."""
    return MAX_WEIGHT * min(clients, MOST_TERMS)


def sign_parts(parts: Tensor, name: bytes, own: Participant) -> Tensor:
    """Sign an upload and return its proof: the client's identity, the joint key's name, a serial number, the signature.

    Args:
        parts: The data that key holders are shown: digests of the upload's ciphertexts, or the sealed seeds of its
            masks.
    """
    last = int.from_bytes(own.vault.read("homomorphic upload") or b"", "little")
    # The time, so that a client that has lost its vault does not repeat the numbers of earlier uploads.
    number = max(last + 1, time.time_ns()).to_bytes(8, "little")
    own.vault.write("homomorphic upload", number)
    signature = own.signer.sign(_upload_content(name, own.number, number, parts))
    return torch.frombuffer(bytearray(own.signer.public + name + number + signature), dtype=torch.uint8)


def digests(polynomials: Tensor) -> Tensor:
    """Return the SHA-256 digest of each polynomial, (c, 32)."""
    rows = [sha256(as_bytes(each)).digest() for each in polynomials]
    return torch.frombuffer(bytearray(b"".join(rows)), dtype=torch.uint8).view(-1, DIGEST)


def _upload_content(name: bytes, client: int, number: bytes, parts: Tensor) -> bytes:
    """Return the bytes that a client signs for an upload."""
    return b"quorate homomorphic upload " + name + client.to_bytes(8, "little") + number + bytes(as_bytes(parts))


def _check_content(sum_name: bytes, places: Tensor) -> bytes:
    """Return the bytes that a key holder signs to confirm the selected ciphertexts of a sum."""
    return b"quorate homomorphic check " + sum_name + bytes(as_bytes(places))


# A key holder's part.


def check_sum(request: Mapping[str, Message], scheme: Scheme, own: Participant) -> Mapping[str, Message]:
    """As a key holder, return each upload's index in `FAULTS`, or recompute and sign the requested part of a sum.

    Raises:
        Refused: if the sum would reveal too much, or is not that of the uploads.
    """
    (sums,), (uploads, proofs, parts) = request["digests"], request["uploads"]
    (places,), (terms,) = request["places"], request["terms"]
    if not places.any():
        if (known := own.vault.read("homomorphic holders")) is None:
            raise Refused(f"client {own.number} holds no key of this run")
        rows = zip(uploads[:, 0].tolist(), proofs, parts, strict=True)
        faults = torch.tensor([find_fault(*row, known, own) for row in rows], dtype=torch.uint8)
        return {"invalid": Ragged((faults,)), "signature": (torch.zeros(SIGNATURE_BYTES, dtype=torch.uint8),)}
    name, at = accept_sum(request, own), places.nonzero().view(-1)
    if len(terms) != len(uploads) * len(at):
        raise Refused(f"the server has sent {len(terms)} ciphertexts, not {len(at)} of each of {len(uploads)} uploads")
    total = scheme.total(len(at), PART)
    for weight, digest, term in zip(uploads[:, 1].tolist(), parts, terms.view(-1, len(at), *PART), strict=True):
        if not torch.equal(digests(term), digest[at]):
            raise Refused("the server has not sent the ciphertexts that the clients have signed")
        total.add(term, weight)
    if not torch.equal(digests(total.result()), sums[at]):
        raise Refused("the server has not sent the sum of the clients' updates")
    signature = own.signer.sign(_check_content(name, places))
    none = Ragged((torch.zeros(0, dtype=torch.uint8),))
    return {"invalid": none, "signature": (torch.frombuffer(bytearray(signature), dtype=torch.uint8),)}


def open_sum(request: Mapping[str, Message], threshold: int, scheme: Scheme, own: Participant) -> Mapping[str, Message]:
    """As a key holder, return a partial decryption of a sum that enough holders have verified.

    Raises:
        Refused: if too few holders have verified the sum, or if it would reveal too much.
    """
    (seconds,), (keys,), (checks,) = request["sum"], request["keys"], request["checks"]
    if not torch.equal(digests(seconds), request["digests"][0]):
        raise Refused("the sum that the server has sent does not match its digests")
    name, identities = accept_sum(request, own), own.vault.read("homomorphic identities") or b""
    found: dict[int, set[int]] = {place: set() for place in range(len(seconds))}
    for row in checks:
        position, places = int(row[0]), row[1 + SIGNATURE_BYTES :]
        identity, signature = identities[KEY_BYTES * position :][:KEY_BYTES], row[1 : 1 + SIGNATURE_BYTES]
        if is_signed(identity, _check_content(name, places), bytes(as_bytes(signature))):
            for place in places.nonzero().view(-1).tolist():
                found[place].add(position)
    if min(map(len, found.values())) < required_checkers(len(identities) // KEY_BYTES, threshold):
        raise Refused("too few key holders have verified that this is the sum of the clients' updates")
    secrets = [held_key(number, own) for number in keys.nonzero().view(-1).tolist()]
    return {"part": (scheme.open(seconds, secrets),)}


def required_checkers(holders: int, threshold: int) -> int:
    """Return how many holders must verify each ciphertext: 2 t - n.

    That many holders could get two sums decrypted anyway.
    """
    return 2 * threshold - holders


def accept_sum(request: Mapping[str, Message], own: Participant) -> bytes:
    """Validate and record a requested sum, and return its digest; refuse sums that would reveal single updates."""
    (sums,), (uploads, proofs, parts) = request["digests"], request["uploads"]
    name = sha256(b"".join(as_bytes(each) for each in (sums, uploads, proofs, parts))).digest()
    opened: dict[str, tuple[int, str]] = json.loads(own.vault.read("homomorphic opened") or b"{}")
    numbers, holders = dict[str, int](), own.vault.read("homomorphic holders")
    for (client, weight), row, digest in zip(uploads.tolist(), proofs, parts, strict=True):
        if find_fault(client, row, digest, holders, own):
            raise Refused(f"the update of client {client} is not valid")
        if not 1 <= weight <= MAX_WEIGHT:
            raise Refused(f"weights in a sum must be 1 .. {MAX_WEIGHT}, but client {client} has weight {weight}")
        number, (last, of) = _upload_number(row), opened.get(str(client), (0, ""))
        if number <= max(last if of != name.hex() else 0, numbers.get(str(client), 0)):
            raise Refused(f"an update of client {client} is in another sum: two sums would reveal it")
        numbers[str(client)] = number
    if len(numbers) < own.minimum:
        raise Refused(
            f"the server asks for the sum of {len(numbers)} clients' updates, and the minimum is {own.minimum}",
            f"more clients in a round, or `min_clients = {max(2, len(numbers))}` in [privacy] for all",
        )
    new = opened | {client: (number, name.hex()) for client, number in numbers.items()}
    own.vault.write("homomorphic opened", json.dumps(new).encode())
    return name


def find_fault(client: int, row: Tensor, parts: Tensor, holders: bytes | None, own: Participant) -> int:
    """Verify an upload's proof, and return the index of its fault in `FAULTS`; 0 if it is valid."""
    proof, number = bytes(as_bytes(row)), _upload_number(row).to_bytes(8, "little")
    identity, name, signature = proof[:KEY_BYTES], proof[KEY_BYTES:][:DIGEST], proof[-SIGNATURE_BYTES:]
    if name != holders or not is_signed(identity, _upload_content(name, client, number, parts), signature):
        return 1
    try:
        require_member(own, client, identity)
    except Refused:
        return 2
    return 0


def _upload_number(proof: Tensor) -> int:
    """Read the upload's serial number from its proof."""
    return int.from_bytes(bytes(as_bytes(proof[KEY_BYTES + DIGEST : -SIGNATURE_BYTES])), "little")


# The server's part.


class Sum(NamedTuple):
    """An encrypted sum, with the evidence that shows key holders which uploads it consists of.

    Args:
        ciphertexts: the ciphertexts of the sum.
        holders: the clients that hold keys.
        proofs: the signed proof of each upload.
        digests: digests of the second polynomials of each upload's ciphertexts.
    """

    ciphertexts: Tensor
    holders: Sequence[int]
    proofs: Tensor
    digests: Tensor


def add_up(uploads: Sequence[Upload], count: int, scheme: Scheme) -> Sum:
    """Add up encrypted uploads with their weights, reading them one at a time.

    Args:
        count: number of ciphertexts in each upload.

    Raises:
        InvalidUploads: if some of them can't be added.
    """
    total, faults = scheme.total(count), dict[int, str]()
    named, proofs, parts = list[tuple[int, ...]](), list[Tensor](), list[Tensor]()
    for upload in uploads:
        holders, proof, rows = upload.message()
        try:
            total.add(rows, upload.weight)
        except DataError as error:
            faults[upload.client] = error.problem
        named.append(tuple(holders.tolist()))
        proofs.append(proof)
        parts.append(digests(rows[:, 1]))
    ((usual, _),) = Counter(named).most_common(1)
    faults |= {upload.client: FAULTS[1] for upload, each in zip(uploads, named, strict=True) if each != usual}
    if faults:
        raise InvalidUploads(faults)
    return Sum(total.result(), usual, torch.stack(proofs), torch.stack(parts))


def decrypt(summed: Sum, uploads: Sequence[Upload], threshold: int, scheme: Scheme) -> Steps[Tensor]:
    """Have the key holders verify and jointly decrypt a sum; return its integers.

    Args:
        threshold: number of key holders that are needed.

    Raises:
        InvalidUploads: if the holders reject some uploads.
        NotRecoverable: if too few holders take part.
    """
    holders, seconds = summed.holders, summed.ciphertexts[:, 1].contiguous()
    pairs = torch.tensor([(upload.client, upload.weight) for upload in uploads])
    named: Mapping[str, Message] = {
        "digests": (digests(seconds),),
        "uploads": Ragged((pairs, summed.proofs, summed.digests)),
    }
    places = (torch.zeros(len(seconds), dtype=torch.uint8),)
    request: Mapping[str, Message] = {**named, "places": places, "terms": Ragged((seconds[:0],))}
    replies = yield Phase("survivors", dict.fromkeys(holders, request), threshold)
    rows = [reply["invalid"][0].tolist() for reply in replies.values()]
    faults = {uploads[at].client: fault for row in rows for at, fault in enumerate(row[: len(uploads)]) if fault}
    if faults:
        raise InvalidUploads({client: FAULTS[min(fault, 2)] for client, fault in faults.items()})
    able = [*replies, *(each for each in holders if each not in replies)]  # the others may be slower, or absent
    checks = yield from _collect_checks(named, uploads, holders, able, threshold)
    members = [{holders[position] for position in group} for group in groups(len(holders), threshold)]
    missing, results, message = set(range(len(members))), list[Tensor](), (seconds,)
    while missing:
        present = _pick_holders(able, threshold)
        tasks = _assign_keys({number: members[number] & present for number in missing})
        flags = {
            holder: torch.tensor([number in numbers for number in range(len(members))], dtype=torch.uint8)
            for holder, numbers in tasks.items()
        }
        replies = yield Phase(
            "sum",
            {holder: {**named, "sum": message, "keys": (flags[holder],), "checks": checks} for holder in tasks},
        )
        for holder, numbers in tasks.items():
            if holder in replies:
                results.append(replies[holder]["part"][0])
                missing -= numbers
            else:
                able.remove(holder)
    try:
        return scheme.combine(summed.ciphertexts, results)
    except DataError as error:
        raise NotRecoverable(f"a key holder has sent no partial decryption: {error.problem}") from error


def _collect_checks(
    named: Mapping[str, Message], uploads: Sequence[Upload], holders: Sequence[int], able: list[int], threshold: int
) -> Steps[Message]:
    """Have holders recompute the sum, and return their signatures; holders that fail are removed from `able`."""
    count, needed = len(named["digests"][0]), required_checkers(len(holders), threshold)
    done: list[set[int]] = [set() for _ in range(count)]
    rows = list[Tensor]()
    while any(len(each) < needed for each in done):
        tasks: dict[int, list[int]] = {holder: [] for holder in sorted(_pick_holders(able, threshold))}
        for place, by in enumerate(done):
            free = [each for each in tasks if each not in by and (len(tasks[each]) + 1) * len(uploads) <= MOST_TERMS]
            for holder in sorted(free, key=lambda each: len(tasks[each]))[: needed - len(by)]:
                tasks[holder].append(place)
        tasks = {holder: places for holder, places in tasks.items() if places}
        terms: dict[int, list[Tensor]] = {holder: [] for holder in tasks}
        for upload in uploads:  # each is read once
            ciphertexts = upload.message()[2]
            for holder, places in tasks.items():
                terms[holder].append(ciphertexts[places, 1])
        flags = {holder: torch.zeros(count, dtype=torch.uint8) for holder in tasks}
        for holder, places in tasks.items():
            flags[holder][places] = 1
        requests = {
            holder: {**named, "places": (flags[holder],), "terms": Ragged((torch.cat(terms[holder]),))}
            for holder in tasks
        }
        replies = yield Phase("survivors", requests)
        for holder, places in tasks.items():
            if holder in replies:
                position = torch.tensor([holders.index(holder)], dtype=torch.uint8)
                rows.append(torch.cat([position, replies[holder]["signature"][0], flags[holder]]))
                for place in places:
                    done[place].add(holder)
            else:
                able.remove(holder)
    return Ragged((torch.stack(rows),))


def _pick_holders(able: Sequence[int], threshold: int) -> set[int]:
    """Return the first `threshold` of the available key holders.

    Raises:
        NotRecoverable: if there are fewer.
    """
    if len(able) < threshold:
        raise NotRecoverable(f"{len(able)} key holders take part, and {threshold} are needed")
    return set(able[:threshold])


def _assign_keys(members: Mapping[int, set[int]]) -> dict[int, set[int]]:
    """Assign each key to one of its holders, using few holders (each is sent the whole sum) with balanced loads.

    Args:
        members: the holders that have a key, for each key.
    """
    chosen, left = list[int](), dict(members)
    while left:
        counts = Counter(holder for holders in left.values() for holder in sorted(holders))
        chosen.append(counts.most_common(1)[0][0])
        left = {number: holders for number, holders in left.items() if chosen[-1] not in holders}
    tasks: dict[int, set[int]] = {holder: set() for holder in chosen}
    for number, holders in members.items():
        tasks[min(holders & tasks.keys(), key=lambda each: (len(tasks[each]), each))].add(number)
    return {holder: numbers for holder, numbers in tasks.items() if numbers}
