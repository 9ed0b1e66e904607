"""Tests `cluster/package/set_url.py` on a copy of the checkout, which may already have a URL."""

import json
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
COMMAND = "cluster/package/set_url.py"
URL = "https://code.invalid/Acme/locks"
MODULE = "code.invalid/Acme/locks/clients/go"
READMES = ["clients/go/README.md", "clients/python/README.md", "clients/typescript/README.md", "src/client/README.md"]

#: Runs the command, but fails its tenth rename.
WITH_FAILING_RENAME = """
import itertools, os, runpy, sys

def replace(source, target, calls=itertools.count(1), original=os.replace):
    if next(calls) == 10:
        raise PermissionError(f"cannot replace {target}")
    original(source, target)

os.replace = replace
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def git(directory: Path, *arguments: str) -> list[str]:
    return subprocess.check_output(["git", *arguments], cwd=directory, text=True).splitlines()


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"(?m)^#+ (.*)", page.read_text())
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


class SetUrl(unittest.TestCase):
    def setUp(self) -> None:
        self.top = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # Copying every file would take seconds. These are the files that can be affected.
        files = git(ROOT, "ls-files", "*.md", "*.toml", "*.go", "*go.mod", "*package.json", "*Chart.yaml", COMMAND)
        files += git(ROOT, "grep", "-lE", "REPOSITORY_URL|/releases/download/|/cluster/action@")
        for file in set(files):
            (self.top / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, self.top / file)
        git(self.top, "init", "--quiet")
        git(self.top, "add", "--intent-to-add", ".")

    def set_url(self, code: int, *arguments: str, python_options: tuple[str, ...] = ()) -> str:
        command = [sys.executable, *python_options, str(self.top / COMMAND), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, code, done)
        return done.stderr if code else done.stdout

    def read(self, file: str) -> str:
        return (self.top / file).read_text()

    def snapshot(self) -> dict[str, tuple[int, bytes]]:
        files = git(self.top, "ls-files", "--cached", "--others")
        return {file: ((self.top / file).stat().st_mode, (self.top / file).read_bytes()) for file in files}

    def assert_unchanged(self, before: dict[str, tuple[int, bytes]]) -> None:
        self.assertEqual({file for file, _ in self.snapshot().items() ^ before.items()}, set())

    def test_url_reaches_manifests_and_manual(self) -> None:
        self.set_url(0, f"{URL}.git/")

        workspace = tomllib.loads(self.read("Cargo.toml"))["workspace"]
        self.assertEqual(workspace["package"]["repository"], URL)
        for member in workspace["members"]:
            package = tomllib.loads(self.read(f"{member}/Cargo.toml"))["package"]
            self.assertEqual(package["repository"], {"workspace": True}, member)
        python = tomllib.loads(self.read("clients/python/pyproject.toml"))
        self.assertEqual(python["project"]["urls"]["Repository"], URL)
        npm = json.loads(self.read("clients/typescript/package.json"))
        self.assertEqual(npm["repository"]["url"], f"git+{URL}.git")

        for file, expected in [
            ("clients/go/go.mod", f"module {MODULE}\n"),
            ("clients/go/README.md", f"go get {MODULE}\n"),
            ("clients/go/README.md", f'oarlock "{MODULE}"\n'),
            ("tests/clients/conformance/go/go.mod", f"replace {MODULE} => "),
            ("cluster/helm/oarlock/Chart.yaml", f"\nhome: {URL}\n"),
            ("docs/recipes/jobs/action-github.yml", "uses: Acme/locks/cluster/action@v"),
            ("docs/recipes/jobs/component-gitlab.yml", f"release: {URL}/releases/download/v"),
            ("docs/operations/install.md", "/acme/locks:VERSION`"),
            ("docs/operations/install.md", "--repo Acme/locks`"),
        ]:
            self.assertIn(expected, self.read(file))

        leftovers = r'REPOSITORY_URL|OWNER/(REPOSITORY|oarlock)|^(\s+|import )(oarlock |_ )?"oarlock(/.*)?"$'
        self.assertEqual(git(self.top, "grep", "-lE", leftovers, "--", ":!*/test_set_url.py"), [COMMAND])

    def test_readme_links_are_absolute_and_resolve(self) -> None:
        # tests/tidy checks only relative links, so this test takes over once the checkout has a URL.
        self.set_url(0, URL)
        links = [link for readme in READMES for link in re.findall(r"\]\(([^)#][^)]*)\)", self.read(readme))]
        self.assertIn(f"{URL}/blob/HEAD/clients/python/examples/service.py", links)
        for link in links:
            self.assertRegex(link, "^https://")
            if link.startswith(f"{URL}/blob/HEAD/"):
                file, _, anchor = link.removeprefix(f"{URL}/blob/HEAD/").partition("#")
                self.assertTrue((ROOT / file).is_file(), link)
                self.assertTrue(not anchor or anchor in anchors(ROOT / file), link)

    def test_later_runs_leave_no_trace_of_earlier_urls(self) -> None:
        with (self.top / "README.md").open("a") as readme:
            readme.write(f"{URL}-ui {URL}.js https://other.{URL.removeprefix('https://')}\n")
        self.set_url(0, URL)
        first = self.snapshot()
        self.assertIn("up to date", self.set_url(0, URL))

        self.set_url(0, "https://forge.invalid/group/team/oarlock")
        self.assertEqual(git(self.top, "grep", "-li", "acme/locks", "--", ":!*/test_set_url.py"), ["README.md"])
        self.assertIn(f"{URL}-ui {URL}.js https://other.code.invalid/", self.read("README.md"))

        # The previous URL is a prefix of this one.
        self.set_url(0, "https://forge.invalid/group/team/oarlock/server")
        self.set_url(0, URL)
        self.assert_unchanged(first)

    def test_bad_url_is_rejected_with_reason(self) -> None:
        before = self.snapshot()
        self.assertIn("Usage:", self.set_url(2))
        for url, reason in [
            ("git@code.invalid:acme/locks.git", "does not start with https://"),
            ("https://me:secret@code.invalid/acme/locks", "user name or password"),
            ("https://code.invalid:8443/acme/locks", "has a port"),
            ("https://localhost/acme/locks", "no valid host name"),
            ("https://code.invalid/acme", "both an owner and a repository"),
            ("https://code.invalid/acme/locks?token=secret", "query or a fragment"),
            ("https://code.invalid/acme/locks/-/tree/main", "page inside a repository"),
            ("https://github.com/acme/locks/tree/main", "page inside a repository"),
            ("https://code.invalid/acme/../locks", "invalid name '..'"),
            ('https://code.invalid/acme/my "locks"', "invalid name"),
        ]:
            with self.subTest(url):
                errors = self.set_url(2, url)
                self.assertIn(reason, errors)
                self.assertNotIn("secret", errors)
        self.assert_unchanged(before)

    def test_unexpected_file_changes_nothing(self) -> None:
        (self.top / "docs/operations/install.md").write_text("# Install\n")
        before = self.snapshot()
        self.assertIn("docs/operations/install.md has no match", self.set_url(1, URL))
        self.assert_unchanged(before)

    def test_failed_write_changes_nothing(self) -> None:
        before = self.snapshot()
        self.assertIn("cannot replace", self.set_url(1, URL, python_options=("-c", WITH_FAILING_RENAME)))
        self.assert_unchanged(before)
