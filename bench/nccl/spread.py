"""How the plugin's reports state a figure that varies."""

from collections.abc import Iterable
from statistics import median

SPREAD_LEGEND = (
    "A figure with brackets is a median with its spread, which leaves out the lowest and the "
    "highest tenth of the values, if there are ten or more."
)


def with_spread(values: Iterable[float], form: str = "{:.2f}") -> str:
    """Return a cell such as "1.45 (1.41 to 1.50)"."""
    ordered = sorted(values)
    outliers = len(ordered) // 10
    middle, low, high = map(form.format, (median(ordered), ordered[outliers], ordered[~outliers]))
    return f"{middle} ({low} to {high})"
