#!/usr/bin/env python3
"""Fills in the public URL of the repository, in the manifests, the manual and the Go module's path.

Usage: cluster/package/set_url.py https://HOST/OWNER/NAME

Run it again to move to another URL. It changes either all files or none, and commits nothing.
CONTRIBUTING.md says what a new URL means for users of the Go client. Needs Git and Python 3.11.
"""

from __future__ import annotations

import json
import os
import posixpath
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PLACEHOLDER = "REPOSITORY_URL"
#: The command and its test mention the placeholder and example URLs. Recorded data never changes.
EXCLUDED = (":!cluster/package/set_url.py", ":!tests/deploy/package/test_set_url.py", ":!tests/compat/released")
#: The READMEs that a registry shows apart from the repository. The one in the root keeps its relative
#: links: the manual starts there, and Cargo's registry resolves them against `repository`.
READMES = ("clients/go/README.md", "clients/python/README.md", "clients/typescript/README.md", "src/client/README.md")
GO_DIRECTORY = "clients/go"
#: The module's path until the repository has a URL.
LOCAL_GO_MODULE = "oarlock"


class UrlError(Exception):
    """The argument cannot be the URL of the repository."""


class CheckoutError(Exception):
    """A file does not have the form that this command expects."""


@dataclass(frozen=True)
class Repository:
    """The location of the repository. `path` is `OWNER/NAME`, and may include GitLab's subgroups."""

    host: str
    path: str

    @property
    def url(self) -> str:
        return f"https://{self.host}/{self.path}"

    @property
    def go_module(self) -> str:
        return f"{self.host}/{self.path}/{GO_DIRECTORY}"

    def link(self, file: str) -> str:
        """Returns the URL of a file on the default branch. A release's tag may not exist yet."""
        return f"{self.url}/blob/HEAD/{file}"


class Edits:
    """The new text of files. It stays in memory until every edit has succeeded."""

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}

    def __getitem__(self, file: str) -> str:
        if file not in self._texts:
            self._texts[file] = (ROOT / file).read_bytes().decode()
        return self._texts[file]

    def __setitem__(self, file: str, text: str) -> None:
        self._texts[file] = text

    def replace(self, file: str, pattern: str, replacement: str) -> None:
        """Replaces a pattern that must occur, so that a reworded file cannot silently keep an old URL."""
        self[file], count = re.subn(pattern, replacement, self[file], flags=re.MULTILINE)
        if count == 0:
            raise CheckoutError(f"{file} has no match for `{pattern}`: restore that text, or update this command")

    def changed(self) -> dict[str, str]:
        return {file: text for file, text in self._texts.items() if text.encode() != (ROOT / file).read_bytes()}


def main() -> int:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        print(__doc__, end="", file=sys.stderr)
        return 2

    try:
        repository = parse_url(sys.argv[1])
    except UrlError as error:
        # The message omits the argument, which may contain a password.
        print(f"The URL {error}. Pass the repository's web page, as https://HOST/OWNER/NAME.", file=sys.stderr)
        return 2

    try:
        texts = plan(repository).changed()
        check_manifests(texts)
        write_all(texts)
    except (CheckoutError, OSError) as error:
        print(f"{error}\nNo file was changed.", file=sys.stderr)
        return 1

    print(f"The repository is {repository.url}, and the Go module is {repository.go_module}.")
    print(f"Changed {len(texts)} files. Review them with `git diff`." if texts else "All files were up to date.")
    return 0


def parse_url(url: str) -> Repository:
    """Accepts only what is also valid in a Go module's path. Such a URL needs no escaping in any file."""
    if not url.startswith("https://"):
        raise UrlError("does not start with https://")
    host, _, path = url.removeprefix("https://").partition("/")
    host, path = host.lower(), path.removesuffix("/").removesuffix(".git")

    if "@" in host:
        raise UrlError("has a user name or password, which would be published")
    if ":" in host:
        raise UrlError("has a port, which the path of a Go module cannot have")
    if not re.fullmatch(r"([a-z0-9][a-z0-9-]*\.)+[a-z0-9][a-z0-9-]*", host):
        raise UrlError("has no valid host name with a dot, which the path of a Go module needs")
    if "?" in path or "#" in path:
        raise UrlError("has a query or a fragment")

    parts = path.split("/")
    if len(parts) < 2:
        raise UrlError("does not name both an owner and a repository")
    # Other hosts may have nested groups. GitLab separates a project from its pages with `/-/`.
    if "-" in parts or (host == "github.com" and len(parts) > 2):
        raise UrlError("is that of a page inside a repository")
    for part in parts:
        if not re.fullmatch(r"\w([\w.-]*[\w-])?", part, re.ASCII):
            raise UrlError(f"has the invalid name {part!r}: use letters and digits, with `-`, `_` or `.` between them")
    return Repository(host, path)


def plan(repository: Repository) -> Edits:
    edits = Edits()

    # The module's path records the URL of the previous run. Cargo.toml may have been edited by hand.
    module = re.search(rf"(?m)^module ({LOCAL_GO_MODULE}|(\S+)/{GO_DIRECTORY})$", edits[f"{GO_DIRECTORY}/go.mod"])
    if module is None:
        raise CheckoutError(f"{GO_DIRECTORY}/go.mod has a module path that this command did not set: restore it")
    if module[1] == LOCAL_GO_MODULE:
        add_metadata(edits, repository)
        rename_go_module(edits, repository.go_module)
    else:
        move(edits, module[2], f"{repository.host}/{repository.path}")

    # Every run repeats these steps, because placeholders, crates and links may have been added since.
    for file in files_containing(PLACEHOLDER):
        edits[file] = re.sub(rf"\b{PLACEHOLDER}\b", repository.url, edits[file])
    set_cargo_repository(edits, repository)
    set_github_names(edits, repository)
    for readme in READMES:
        make_links_absolute(edits, readme, repository)
    return edits


def add_metadata(edits: Edits, repository: Repository) -> None:
    """Adds the URL to the manifests of the Python package, the npm package and the chart."""
    url = repository.url
    python = f"""\
[project.urls]
Repository = "{url}"
Documentation = "{repository.link("docs/README.md")}"
Changelog = "{repository.link("CHANGELOG.md")}"
Issues = "{url}/issues"

"""
    edits.replace("clients/python/pyproject.toml", r"^(?=\[project\.entry-points\.pytest11\])", python)

    npm = f"""\
  "homepage": "{repository.link("clients/typescript/README.md")}",
  "bugs": "{url}/issues",
  "repository": {{ "type": "git", "url": "git+{url}.git", "directory": "clients/typescript" }},
"""
    edits.replace("clients/typescript/package.json", r'^(?=  "license": )', npm)

    edits.replace("cluster/helm/oarlock/Chart.yaml", r"^(?=keywords: )", f"home: {url}\nsources:\n  - {url}\n")


def rename_go_module(edits: Edits, module: str) -> None:
    """Replaces the local module path with one that `go get` can fetch."""
    readme = f"{GO_DIRECTORY}/README.md"
    for file in [readme, "docs/guides/sharding.md", *files_containing(f'"{LOCAL_GO_MODULE}', "*.go")]:
        # The path ends in `go`, so the import spells out the package's name for the reader.
        text = re.sub(rf'(?m)^([ \t]+|import )"{LOCAL_GO_MODULE}"$', rf'\1oarlock "{module}"', edits[file])
        edits[file] = re.sub(rf'(?m)^([ \t]+|import )"{LOCAL_GO_MODULE}(/[\w/]+)"$', rf'\1"{module}\2"', text)

    for file in (f"{GO_DIRECTORY}/go.mod", "tests/clients/conformance/go/go.mod"):
        edits.replace(file, rf"^(module|require|replace) {LOCAL_GO_MODULE}\b", rf"\1 {module}")

    # The section explains the `replace` directive, which users need only for the local path.
    install = f"## Install\n\n```sh\ngo mod init example\ngo get {module}\n```\n\n"
    edits.replace(readme, r"^## Install\n(?s:.*?)(?=^## )", install)


def move(edits: Edits, old: str, new: str) -> None:
    """Replaces one `HOST/OWNER/NAME` with another, in URLs and in Go's import paths."""
    # `NAME.git` and a full stop match, but the sibling repositories `NAME-ui` and `NAME.js` do not.
    pattern = rf"(?<![\w.-]){re.escape(old)}(?=(\.git)?(?![\w-]|\.\w))"
    for file in files_containing(old):
        edits[file] = re.sub(pattern, new, edits[file])


def set_cargo_repository(edits: Edits, repository: Repository) -> None:
    """Sets the workspace's `repository`, which the action, the Debian package and `publish` also read."""
    edits.replace("Cargo.toml", r"^(# )?repository = .*", f'repository = "{repository.url}"')

    # Cargo rejects the inheritance of a field that is not set, so the crates cannot declare it in advance.
    for manifest in files_containing("license.workspace = true", "*Cargo.toml"):
        if "\nrepository.workspace = true\n" not in edits[manifest]:
            edits.replace(manifest, r"^license\.workspace = true\n", r"\g<0>repository.workspace = true\n")


def set_github_names(edits: Edits, repository: Repository) -> None:
    """Fills in the places where GitHub expects `OWNER/NAME` instead of a URL."""
    path = repository.path
    edits.replace("docs/operations/install.md", r"(gh attestation verify FILE --repo )[\w./-]+", rf"\g<1>{path}")
    # The release workflow pushes the image under this name, in lowercase.
    edits.replace("docs/operations/install.md", r"(`ghcr\.io/)[\w./-]+(?=:VERSION`)", rf"\g<1>{path.lower()}")

    recipe = "docs/recipes/jobs/action-github.yml"
    edits.replace(recipe, r"(uses: )\S+(?=/cluster/action@)", rf"\g<1>{path}")
    edits[recipe] = edits[recipe].replace("Replace OWNER with the account that hosts oarlock. ", "")


def make_links_absolute(edits: Edits, readme: str, repository: Repository) -> None:
    def absolute(link: re.Match[str]) -> str:
        return repository.link(posixpath.normpath(posixpath.join(posixpath.dirname(readme), link[0])))

    # This leaves out URLs, which have a colon, and links to a heading of the same page.
    edits[readme] = re.sub(r"(?<=\]\()[\w./-]+(?=[)#])", absolute, edits[readme])


def files_containing(text: str, pathspec: str = ".") -> list[str]:
    """Returns the tracked text files that contain `text` on disk."""
    command = ["git", "grep", "-lIFz", "-e", text, "--", pathspec, *EXCLUDED]
    search = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    # Status 1 means that no file matches.
    if search.returncode not in (0, 1):
        raise CheckoutError(f"cannot search {ROOT}, which must be a Git checkout: {search.stderr.strip()}")
    return search.stdout.split("\0")[:-1]


def check_manifests(texts: dict[str, str]) -> None:
    """Rejects an edit that breaks a manifest, for example by repeating a table that was added by hand."""
    for file, text in texts.items():
        try:
            if file.endswith(".toml"):
                tomllib.loads(text)
            elif file.endswith(".json"):
                json.loads(text)
        except ValueError as error:
            raise CheckoutError(f"{file} would be invalid with the URL: {error}") from error


def write_all(texts: dict[str, str]) -> None:
    """Replaces all files, or none if a write fails or the user interrupts the command."""
    # The directory is in the checkout, because a rename cannot cross file systems.
    with tempfile.TemporaryDirectory(dir=ROOT, prefix=".set-url-") as directory:
        old, new = Path(directory, "old"), Path(directory, "new")

        # Write everything first. The renames, and those that undo them, then need no disk space.
        for file, text in texts.items():
            for copy in (old / file, new / file):
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(ROOT / file, copy)
            (new / file).write_bytes(text.encode())

        try:
            for file in texts:
                os.replace(new / file, ROOT / file)
        except BaseException:
            for file in texts:
                if not (new / file).exists():
                    os.replace(old / file, ROOT / file)
            raise


if __name__ == "__main__":
    sys.exit(main())
