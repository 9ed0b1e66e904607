"""The intended changes of behaviour since the release. Every other difference fails the test.

Add an entry only together with a line in CHANGELOG.md, and keep it as narrow as possible. An added
field or a new wording needs no entry.
"""

from collections.abc import Callable

from comparison import Difference

CORRECTIONS: list[Callable[[Difference], bool]] = []
