#!/usr/bin/env python3
"""Checks that the public API of `oarlock-client` still includes that of the latest release.

The script turns rustdoc's JSON into a list of statements that a dependent crate can rely on, such
as a path, a signature, a trait implementation, or the complete variants of an exhaustive enum. The
recorded statements are in `rust-api.txt`. A new statement is a compatible addition. A missing
statement is a breaking change, and fails the check. If the break is intended, give its upgrade step in
the changelog, and record the API again.

This does the job of cargo-semver-checks, which CI would have to compile from source in every run.
It also compares the types in signatures, literally: it rejects a renamed type parameter or a
relaxed bound, although both are compatible. Like cargo-semver-checks, it cannot see whether the
future of an `async fn` is `Send`.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# `.ci/run` builds the documentation with the same arguments, so cargo has nothing left to compile.
CARGO_DOC = "cargo doc --no-deps --workspace --locked --features oarlock-client/schema,oarlock-client/tower"

# Cargo runs this script as its rustdoc, with the output directory in this variable.
OUTPUT_VARIABLE = "OARLOCK_RUSTDOC_JSON"

# Traits that rustdoc lists, but that stable Rust cannot name.
UNSTABLE_TRAITS = {"core::Freeze", "core::StructuralPartialEq", "core::TrivialClone", "core::UnsafeUnpin"}


def enclose(opening: str, parts: Iterable[str], closing: str = "") -> str:
    """Returns a comma-separated list between delimiters, or nothing if the list is empty."""
    text = ", ".join(parts)
    return f"{opening}{text}{closing}" if text else ""


def variant_of(value: Json | str) -> tuple[str, Any]:
    """Splits a serialized Rust enum into its variant name and its content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


class Api:
    """The public API in one JSON file. Syntax that it does not support raises an exception."""

    def __init__(self, file: Path, released_paths: set[str]) -> None:
        self.crate: Json = json.loads(file.read_text())
        self.exports = list(self.walk(self.item(self.crate["root"]), ""))
        # An item with multiple paths is named by a released one, so that a new re-export, or a move
        # between private modules, changes no statement.
        self.names: dict[int, str] = {}
        for path, item in sorted(self.exports, key=lambda it: (it[0] not in released_paths, len(it[0]), it[0])):
            self.names.setdefault(item["id"], path)

    def item(self, item_id: int) -> Json:
        item: Json = self.crate["index"][str(item_id)]
        return item

    def walk(self, module: Json, prefix: str) -> Iterator[tuple[str, Json]]:
        """Yields each importable path under a module, with its item. Follows re-exports."""
        for member in map(self.item, module["inner"]["module"]["items"]):
            use = member["inner"].get("use")
            item = self.item(use["id"]) if use else member
            if use and use["is_glob"]:
                yield from self.walk(item, prefix)
                continue
            path = prefix + (use or item)["name"]
            yield path, item
            if "module" in item["inner"]:
                yield from self.walk(item, f"{path}::")

    def path(self, path: Json) -> str:
        if not (name := self.names.get(path["id"])):
            # Other crates may move an item between their private modules.
            segments = self.crate["paths"][str(path["id"])]["path"]
            name = f"{segments[0]}::{segments[-1]}"
        return name + self.arguments(path["args"])

    def arguments(self, arguments: Json | None) -> str:
        if not arguments:
            return ""
        if call := arguments.get("parenthesized"):
            return f"({', '.join(map(self.type, call['inputs']))}) -> {self.type(call['output'])}"
        angled = arguments["angle_bracketed"]
        parts = [it.get("lifetime") or self.type(it["type"]) for it in angled["args"]]
        parts += [f"{it['name']} = {self.type(it['binding']['equality']['type'])}" for it in angled["constraints"]]
        return enclose("<", parts, ">")

    def type(self, value: Json | None) -> str:
        kind, it = variant_of(value or {"tuple": []})
        match kind:
            case "generic" | "primitive":
                return str(it)
            case "resolved_path":
                return self.path(it)
            case "tuple":
                return f"({', '.join(map(self.type, it))})"
            case "slice":
                return f"[{self.type(it)}]"
            case "array":
                return f"[{self.type(it['type'])}; {it['len']}]"
            case "borrowed_ref":
                lifetime = f"{it['lifetime']} " if it["lifetime"] else ""
                return f"&{lifetime}{'mut ' * it['is_mutable']}{self.type(it['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(it)}"
            case "dyn_trait":
                traits = [self.path(bound["trait"]) for bound in it["traits"]]
                return f"dyn {' + '.join(filter(None, [*traits, it['lifetime']]))}"
            case "function_pointer":
                return self.signature(it)
            case "qualified_path":
                return f"{self.type(it['self_type'])}::{it['name']}{self.arguments(it['args'])}"
        raise NotImplementedError(f"type {value}")

    def bounds(self, bounds: list[Json]) -> str:
        def bound(value: Json) -> str:
            kind, it = variant_of(value)
            if kind == "trait_bound":
                return ("?" if it["modifier"] == "maybe" else "") + self.path(it["trait"])
            return str(it) if kind == "outlives" else f"{kind}<{', '.join(variant_of(arg)[1] for arg in it)}>"

        return " + ".join(sorted(map(bound, bounds)))

    def generics(self, generics: Json) -> str:
        names, predicates = [], []
        for parameter in generics["params"]:
            kind, it = variant_of(parameter["kind"])
            if it.get("is_synthetic"):
                continue
            names.append(parameter["name"] + (f" = {self.type(it['default'])}" if it.get("default") else ""))
            if bounds := " + ".join(it["outlives"]) if kind == "lifetime" else self.bounds(it["bounds"]):
                predicates.append(f"{parameter['name']}: {bounds}")
        for it in (predicate["bound_predicate"] for predicate in generics["where_predicates"]):
            predicates.append(f"{self.type(it['type'])}: {self.bounds(it['bounds'])}")
        return enclose(" <", names, ">") + enclose(" where ", sorted(predicates))

    def signature(self, function: Json) -> str:
        header, signature = function["header"], function["sig"]
        # Parameter names are not part of the API, except for `self`.
        inputs = ", ".join("self: " * (name == "self") + self.type(it) for name, it in signature["inputs"])
        qualifiers = "async " * header["is_async"] + "unsafe " * header["is_unsafe"]
        return f"{qualifiers}fn({inputs}) -> {self.type(signature['output'])}"

    def statements(self) -> Iterator[str]:
        """Yields lines of the form `PATH: STATEMENT`."""
        for path, item in self.exports:
            name = self.names[item["id"]]
            yield from self.describe(path, item) if path == name else [f"{path}: same as {name}"]

    def describe(self, path: str, item: Json) -> Iterator[str]:
        kind, it = variant_of(item["inner"])
        generics = self.generics(it["generics"]) if "generics" in it else ""
        is_exhaustive = "non_exhaustive" not in item["attrs"]
        for attribute in item["attrs"]:
            if variant_of(attribute)[0] == "repr":
                yield f"{path}: {json.dumps(attribute, sort_keys=True)}"
        match kind:
            case "module":
                yield f"{path}: mod"
            case "function":
                yield f"{path}: {self.signature(it)}{generics}"
                if it["header"]["is_const"]:
                    yield f"{path}: const fn"
            case "constant" | "assoc_const" | "type_alias" | "assoc_type":
                bounds = enclose(": ", [self.bounds(it.get("bounds", []))])
                yield f"{path}: {kind} {self.type(it['type'])}{generics}{bounds}"
            case "struct" | "variant":
                yield f"{path}: {kind}{generics}"
                yield from self.fields(path, it["kind"], is_exhaustive)
            case "enum":
                yield f"{path}: enum{generics}"
                yield from self.variants(path, it, is_exhaustive)
            case "trait":
                yield f"{path}: {'unsafe ' * it['is_unsafe']}trait{generics}: {self.bounds(it['bounds'])}"
                yield from self.trait_members(path, it)
            case _:
                raise NotImplementedError(f"{path} is a {kind}")
        for impl_id in it.get("impls", []) + it.get("implementations", []):
            yield from self.impl(path, self.item(impl_id)["inner"]["impl"])

    def fields(self, path: str, layout: Json | str, is_exhaustive: bool) -> Iterator[str]:
        shape, it = variant_of(layout)
        ids = it["fields"] if isinstance(it, dict) else it or []
        has_private_fields = it["has_stripped_fields"] if isinstance(it, dict) else None in ids
        fields = [self.item(field_id) for field_id in ids if field_id is not None]
        for field in fields:
            yield f"{path}.{field['name']}: {self.type(field['inner']['struct_field'])}"
        if is_exhaustive and not has_private_fields:
            # A new field would break literals and patterns.
            yield f"{path}: {shape} with exactly the fields ({', '.join(sorted(it['name'] for it in fields))})"

    def variants(self, path: str, enum: Json, is_exhaustive: bool) -> Iterator[str]:
        variants = [self.item(variant_id) for variant_id in enum["variants"]]
        can_be_cast = all(it["inner"]["variant"]["kind"] == "plain" for it in variants)
        value = -1
        for variant in variants:
            yield from self.describe(f"{path}::{variant['name']}", variant)
            explicit = variant["inner"]["variant"]["discriminant"]
            value = int(explicit["value"]) if explicit else value + 1
            if can_be_cast:
                yield f"{path}::{variant['name']}: discriminant {value}"
        if is_exhaustive and not enum["has_stripped_variants"]:
            # A new variant would break a `match` without a wildcard.
            yield f"{path}: exactly the variants ({', '.join(sorted(it['name'] for it in variants))})"

    def trait_members(self, path: str, trait: Json) -> Iterator[str]:
        required = []
        for member in map(self.item, trait["items"]):
            yield from self.describe(f"{path}::{member['name']}", member)
            kind, it = variant_of(member["inner"])
            if not it[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]]:
                required.append(member["name"])
        yield f"{path}: requires exactly ({', '.join(sorted(required))})"
        if trait["is_dyn_compatible"]:
            yield f"{path}: dyn compatible"

    def impl(self, path: str, impl: Json) -> Iterator[str]:
        if impl["blanket_impl"] or impl["is_negative"]:
            return
        target = self.type(impl["for"]) + self.generics(impl["generics"])
        members = [self.item(member_id) for member_id in impl["items"]]
        if not impl["trait"]:
            context = "" if target == path else f" in impl {target}"
            for member in members:
                yield from (line + context for line in self.describe(f"{path}::{member['name']}", member))
        elif (trait := self.path(impl["trait"])) not in UNSTABLE_TRAITS:
            header = f"{path}: impl {trait}" + ("" if target == path else f" for {target}")
            yield header
            for member in members:
                if associated := member["inner"].get("assoc_type"):
                    yield f"{header} with {member['name']} = {self.type(associated['type'])}"


def act_as_rustdoc(arguments: list[str], output: Path) -> None:
    """Writes the client's JSON with all features and with none, and skips the other crates.

    JSON output is unstable and needs RUSTC_BOOTSTRAP. Setting that variable for cargo itself would
    recompile the dependencies whose build scripts read it.
    """
    if "oarlock_client" not in arguments:
        return
    index = arguments.index("-o")
    arguments = [*arguments[:index], *arguments[index + 2 :], "-Zunstable-options", "--output-format=json"]
    # Only the crates of this workspace enable this feature.
    arguments = ["unused" if it == 'feature="exhaustive"' else it for it in arguments]
    without_features = ["unused" if it.startswith("feature=") else it for it in arguments]
    for name, command in {"all": arguments, "default": without_features}.items():
        environment = os.environ | {"RUSTC_BOOTSTRAP": "1"}
        # rustdoc inherits the file descriptors of cargo's jobserver.
        subprocess.run(["rustdoc", *command, "-o", output / name], env=environment, check=True, close_fds=False)


def read_statements(output: Path, released: set[str]) -> set[str]:
    """Reads the files of `act_as_rustdoc`, and marks the statements that need a cargo feature."""
    paths = {line.split(": ")[0] for line in released}
    default, complete = (set(Api(output / it / "oarlock_client.json", paths).statements()) for it in ("default", "all"))
    return default | {f"{line} (feature)" for line in complete - default}


def main() -> int:
    parser = argparse.ArgumentParser(description="Check oarlock-client in the current directory for breaking changes.")
    parser.add_argument("--record", action="store_true", help="replace the recording with the current API")
    should_record = parser.parse_args().record
    script = Path(__file__).resolve()
    recording = script.with_name("rust-api.txt")
    released = set(recording.read_text().splitlines())
    with tempfile.TemporaryDirectory() as output:
        # The unique flag stops cargo from skipping rustdoc because its HTML is up to date.
        variables = {"RUSTDOC": str(script), "RUSTDOCFLAGS": f"-L{output}", OUTPUT_VARIABLE: output}
        subprocess.run([*CARGO_DOC.split(), "--quiet"], env=os.environ | variables, check=True)
        current = read_statements(Path(output), released)

    if should_record:
        recording.write_text("".join(f"{line}\n" for line in sorted(current)))
        return 0

    missing = sorted(line for line in released - current if line.removesuffix(" (feature)") not in current)
    for line in missing:
        print(f"removed or changed: {line}")
    print(f"oarlock-client keeps {len(released) - len(missing)} of {len(released)} statements of its released API")
    return 1 if missing or not released else 0


if __name__ == "__main__":
    if OUTPUT_VARIABLE in os.environ:
        act_as_rustdoc(sys.argv[1:], Path(os.environ[OUTPUT_VARIABLE]))
    else:
        sys.exit(main())
