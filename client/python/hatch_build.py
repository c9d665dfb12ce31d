"""Generates the stubs while a wheel is built, so that they cannot differ from flotilla.proto."""

from pathlib import Path

from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class GenerateStubs(BuildHookInterface):
    def initialize(self, version, build_data):
        root = Path(self.root)
        # A source distribution has its own copy of the file.
        repository = root if (root / "PKG-INFO").exists() else root.parents[1]
        if self.target_name == "sdist":
            name = "proto/proto/flotilla.proto"
            build_data["force_include"][str(repository / name)] = name
            return
        source = f"--proto_path=flotilla={repository / 'proto/proto'}"
        outputs = [f"--{kind}_out={root}" for kind in ("python", "pyi", "grpc_python")]
        if protoc.main(["protoc", source, *outputs, "flotilla/flotilla.proto"]) != 0:
            raise RuntimeError("protoc failed: build in a complete checkout, or from a source distribution")
