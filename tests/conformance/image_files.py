"""Writes PNG and TIFF files of types that Pillow can't write, by their specifications."""

import struct
import zlib

import numpy as np


def write_png(path, values):
    """Write uint16 values (height, width, channels): grey, grey with alpha, RGB or RGBA."""
    height, width, channels = values.shape
    rows = values.astype(">u2").reshape(height, -1).view(np.uint8)
    left = np.pad(rows, ((0, 0), (2 * channels, 0)))[:, : rows.shape[1]]
    filtered = b"".join(b"\1" + row.tobytes() for row in rows - left)  # the filter "Sub"
    header = struct.pack(">IIBBBBB", width, height, 16, (0, 4, 2, 6)[channels - 1], 0, 0, 0)
    chunks = (b"IHDR" + header, b"IDAT" + zlib.compress(filtered), b"IEND")
    framed = (struct.pack(">I", len(each) - 4) + each + struct.pack(">I", zlib.crc32(each)) for each in chunks)
    path.write_bytes(b"\x89PNG\r\n\x1a\n" + b"".join(framed))


def write_tiff(path, values, order="<", deflate=False, orientation=1):
    """Write values (height, width, 1 or 3) of any type."""
    height, width, channels = values.shape
    data = values.astype(values.dtype.newbyteorder(order)).tobytes()
    data = zlib.compress(data) if deflate else data
    bits, kind = 8 * values.itemsize, "uif".index(values.dtype.kind) + 1
    lists = struct.pack(f"{order}6H", *[bits] * 3, *[kind] * 3)  # at offset 8
    tags = {256: width, 257: height, 258: bits, 259: 8 if deflate else 1, 262: 1 if channels == 1 else 2, 273: 20}
    tags |= {274: orientation, 277: channels, 278: height, 279: len(data), 339: kind}
    entries = [
        struct.pack(f"{order}HHII", tag, 3, 3, 8 if tag == 258 else 14)
        if tag in (258, 339) and channels == 3
        else struct.pack(f"{order}HHIHH", tag, 3, 1, value, 0)
        for tag, value in tags.items()
    ]
    data += b"\0" * (len(data) % 2)
    header = (b"II" if order == "<" else b"MM") + struct.pack(f"{order}HI", 42, 20 + len(data))
    path.write_bytes(header + lists + data + struct.pack(f"{order}H", len(tags)) + b"".join(entries) + bytes(4))
