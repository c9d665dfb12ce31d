#!/usr/bin/env python3
"""Prints the licences of the third-party code in the flotilla binary. Run it after a build.

It follows Cargo.lock from flotilla-cli, and reads the licence files from the sources that cargo has unpacked,
including those of bundled C and C++ libraries. A crate that was never unpacked cannot be in the binary. The list
errs on the safe side: it may also have crates that only the build or another operating system uses.
"""

import os
import re
import sys
import tomllib
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
REGISTRY = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo") / "registry/src"
LICENCE_FILE = re.compile(r"(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE|UNLICENSE)([-._].*)?", re.IGNORECASE)
NOT_COMPILED = {"contrib", "examples", "programs", "tests"}
# RocksDB and zstd offer these licences as alternatives to permissive ones.
NOT_CHOSEN = ("GNU GENERAL PUBLIC LICENSE", "GNU AFFERO GENERAL PUBLIC LICENSE")
RULE = "=" * 100


def read_toml(path):
    return tomllib.loads(path.read_text(encoding="utf-8"))


def third_party_crates():
    """Returns NAME-VERSION of each crate that flotilla-cli depends on, except through dev-dependencies."""
    members = read_toml(ROOT / "Cargo.toml")["workspace"]["members"]
    manifests = [read_toml(ROOT / member / "Cargo.toml") for member in members]
    shipped = {}
    for manifest in manifests:
        tables = [manifest, *manifest.get("target", {}).values()]
        shipped[manifest["package"]["name"]] = {name for table in tables for name in table.get("dependencies", {})}
    # Cargo.lock refers to a crate by its name, followed by its version if it has several.
    locked = {}
    for crate in read_toml(ROOT / "Cargo.lock")["package"]:
        locked[crate["name"]] = locked[f"{crate['name']} {crate['version']}"] = crate
    seen, pending = set(), ["flotilla-cli"]
    while pending:
        crate = locked[pending.pop()]
        name = crate["name"]
        if (name, crate["version"]) not in seen:
            seen.add((name, crate["version"]))
            listed = crate.get("dependencies", [])
            pending += [entry for entry in listed if name not in shipped or entry.split()[0] in shipped[name]]
    return sorted(f"{name}-{version}" for name, version in seen if name not in shipped)


def main():
    sources = {crate: next(REGISTRY.glob(f"*/{crate}"), None) for crate in third_party_crates()}
    sources = {crate: source for crate, source in sources.items() if source}
    if not any(crate.startswith("librocksdb-sys-") for crate in sources):
        sys.exit(f"notices: the dependencies' sources are not in {REGISTRY}; run `make build` first")

    print("Flotilla includes the Rust standard library (MIT OR Apache-2.0) and code from the crates below.")
    print("Where a crate offers a choice, Flotilla uses it under a permissive licence.\n")
    paths_by_text = defaultdict(list)
    for crate, source in sources.items():
        package = read_toml(source / "Cargo.toml")["package"]
        authors = ", ".join(package.get("authors", [])) or package.get("repository", "its authors")
        print(f"{crate}: {package.get('license', 'see below')}; by {authors}")
        for path in sorted(source.rglob("*")):
            is_licence = LICENCE_FILE.fullmatch(path.name) and path.suffix != ".rs" and path.is_file()
            if is_licence and NOT_COMPILED.isdisjoint(path.relative_to(source).parts):
                text = path.read_text(encoding="utf-8", errors="replace").strip()
                if not text.startswith(NOT_CHOSEN):
                    paths_by_text[text].append(str(path.relative_to(source.parent)))
    for text, paths in paths_by_text.items():
        print("", RULE, *paths, RULE, "", text, sep="\n")


if __name__ == "__main__":
    sys.stdout.reconfigure(encoding="utf-8")
    main()
