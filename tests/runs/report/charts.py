"""Read what an SVG chart shows, as a reader would: positions are compared with the ticks of the axes."""

from __future__ import annotations

import re
from xml.etree import ElementTree

import numpy as np


def list_texts(svg: str) -> list[str]:
    return [each.text or "" for each in ElementTree.fromstring(svg).findall(".//{*}text")]


def read_ticks(svg: str, axis: int) -> tuple[list[float], list[float]]:
    """Return the pixels and the values of the ticks of the horizontal (0) or the vertical (1) axis."""
    pixels, values = [], []
    for group in ElementTree.fromstring(svg).findall(".//{*}g"):
        mark, label = group.find("{*}g/{*}g/{*}use"), group.find("{*}g/{*}text")
        if mark is not None and label is not None and label.get("text-anchor") == ("middle", "end")[axis]:
            text = (label.text or "").replace(",", "").replace("\N{MINUS SIGN}", "-")
            pixels.append(float(mark.attrib["xy"[axis]]))
            values.append(float(text.replace("%", "e-2")))
    return pixels, values


def read_lines(svg: str, colour: str, axis: int, logarithmic: bool = False) -> list[list[float]]:
    """Return the values along one axis of the points of each line of a colour."""
    pixels, values = read_ticks(svg, axis)
    scale = np.polyfit(pixels, np.log(values) if logarithmic else values, 1)
    lines = []
    for path in ElementTree.fromstring(svg).findall(f".//{{*}}g/{{*}}path[@stroke='{colour}']"):
        found = np.polyval(scale, [float(each) for each in re.findall(r"-?[\d.]+", path.get("d", ""))[axis::2]])
        lines.append((np.exp(found) if logarithmic else found).tolist())
    return lines
