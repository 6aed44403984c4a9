"""Tokenizes a long text in windows, with the same result as tokenizing it at once.

Tokenizing it at once takes over 100 bytes per character.

A token depends on the characters near it. So each window begins at a token of the previous window, and overlaps its
end. If both have the same tokens in the middle of the overlap, they are joined there. Otherwise the first window grows.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator

Encoder = Callable[[str], tuple[list[int], list[tuple[int, int]]]]
"""A function that returns a text's tokens, without special tokens around them, and each token's character offsets."""
WINDOW = 1 << 17  # characters
_OVERLAP = 32  # windows overlap by this fraction of `window`


def encode_in_windows(pieces: Iterable[str], encode: Encoder, window: int = WINDOW) -> Iterator[list[int]]:
    """Tokenize the concatenation of `pieces` in overlapping windows, and yield the tokens in chunks."""
    rest, text = iter(pieces), ""

    def read_window(length: int) -> str:
        """Return up to `length` characters from the start of the current window, reading more pieces as needed."""
        nonlocal text
        while len(text) <= length and (piece := next(rest, None)) is not None:
            text += piece
        return text[:length]

    size, overlap, done = window, window // _OVERLAP, 0
    tokens, offsets = encode(read_window(size))
    while len(text) > size:
        begin = offsets[min(_first_token_from(offsets, size - overlap), len(offsets) - 1)][0] if offsets else 0
        low, high = begin + overlap // 4, size - overlap // 4
        first, last = _first_token_from(offsets, low), _first_token_from(offsets, high)
        # A tokenizer that drops unknown characters miscounts all offsets after them, and ends too early.
        if done <= first < last and begin and offsets[-1][1] == size:
            following, places = encode(read_window(begin + max(window, 2 * overlap))[begin:])
            start, end = _first_token_from(places, low - begin), _first_token_from(places, high - begin)
            shifted = [(one + begin, other + begin) for one, other in places[start:end]]
            if following[start:end] == tokens[first:last] and shifted == offsets[first:last]:
                yield tokens[done:first]
                text, tokens, offsets, done = text[begin:], following, places, start
                size, overlap = max(window, 2 * overlap), window // _OVERLAP
                continue
        size, overlap = 2 * size, 2 * overlap
        tokens, offsets = encode(read_window(size))
    yield tokens[done:]


def _first_token_from(offsets: list[tuple[int, int]], place: int) -> int:
    """Return the index of the first token that begins at or after the character position `place`."""
    return bisect_left(offsets, place, key=lambda each: each[0])
