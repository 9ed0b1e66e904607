"""`python -m testbed.strict` is `python -m unittest`, but fails if a test does not run.

unittest reports success if it skips tests, finds none, or gets a `-k` pattern that matches no test,
for example after a test was renamed.
"""

import fnmatch
import sys
import unittest


class RecordingResult(unittest.TextTestResult):
    """Also records the names of the tests that were started."""

    started: tuple[str, ...] = ()

    def startTest(self, test: unittest.TestCase) -> None:
        super().startTest(test)
        self.started += (test.id(),)


class RecordingRunner(unittest.TextTestRunner):
    """A runner whose result is a `RecordingResult`."""

    resultclass = RecordingResult  # type: ignore[assignment]


def main() -> int:
    """Runs the tests that the command line selects."""
    program = unittest.main(module=None, testRunner=RecordingRunner, exit=False)
    result = program.result
    assert isinstance(result, RecordingResult)
    if not result.wasSuccessful():
        return 1

    problems = [f"{test.id()} was skipped: {reason}" for test, reason in result.skipped]
    for pattern in program.testNamePatterns or ["*"]:
        if not fnmatch.filter(result.started, pattern):
            problems.append(f"no test matches {pattern}")

    for problem in problems:
        print(f"FAILED: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
