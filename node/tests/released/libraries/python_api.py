"""Prints the public API of the Python package in a directory, one fact per line.

Each parameter, and each type that it accepts, is a separate fact. So a compatible change only adds facts.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

import griffe
from griffe import ParameterKind

from compare import ASKS_FOR

Annotation = str | griffe.Expr | None
VARIADIC = {ParameterKind.var_positional: "*args", ParameterKind.var_keyword: "**kwargs"}


class Api:
    def __init__(self, directory: Path) -> None:
        package = griffe.load(directory.name, search_paths=[directory.parent], allow_inspection=False)
        assert isinstance(package, griffe.Module)
        self.package = package
        self.exports = dict(exports(package))
        self.exported_paths = {item.path for item in self.exports.values()}

    def facts(self) -> set[str]:
        return {fact for name, item in self.exports.items() for fact in self.item_facts(name, item)}

    def item_facts(self, name: str, item: griffe.Object) -> Iterator[str]:
        yield name
        if isinstance(item, griffe.Class):
            yield from self.class_facts(name, item)
        elif isinstance(item, griffe.Function):
            yield from self.function_facts(name, item)
        elif isinstance(item, griffe.Attribute):
            yield f"{name} is an attribute"
            if item.annotation:
                yield f"{name} has type {self.type_text(item.annotation)}"

    def class_facts(self, name: str, item: griffe.Class) -> Iterator[str]:
        for base in (base for each in [item, *item.mro()] for base in each.bases):
            if not self.is_internal(base):
                yield f"{name} extends {base}"
            if str(base) == "NamedTuple":
                # Programs unpack a tuple, so it cannot gain fields.
                fields = (key for key, field in item.attributes.items() if "property" not in field.labels)
                yield f"{name} unpacks to {', '.join(fields)}"
        for key, member in item.all_members.items():
            target = resolve(member)
            if not member.is_private and not (key == "__init__" and self.takes_internals(target)):
                yield from self.item_facts(f"{name}.{key}", target)

    def function_facts(self, name: str, item: griffe.Function) -> Iterator[str]:
        kind = sorted(item.labels & {"async", "classmethod", "staticmethod"})
        yield " ".join([name, "is", *kind, "def"])
        # A caller's type checker sees only the overloads, if there are any.
        for signature in item.overloads or [item]:
            yield f"{name} returns {self.type_text(signature.returns)}"
        parameters = (each for each in item.parameters if each.name not in ("self", "cls"))
        for position, parameter in enumerate(parameters, 1):
            if parameter.kind in VARIADIC:
                yield f"{name} takes {VARIADIC[parameter.kind]}"
                continue
            subject = f"{name}({parameter.name})"
            if parameter.kind != ParameterKind.keyword_only:
                yield f"{subject} has position {position}"
            if parameter.kind != ParameterKind.positional_only:
                yield f"{subject} is a keyword"
            if parameter.required:
                yield f"{name}{ASKS_FOR}{parameter.name}"
            for accepted in self.alternatives(parameter.annotation):
                yield f"{subject} accepts {accepted}"

    def takes_internals(self, item: griffe.Object) -> bool:
        """Whether only the library itself can supply the arguments."""
        return isinstance(item, griffe.Function) and any(
            each.name.startswith("_") or self.is_internal(each.annotation) for each in item.parameters
        )

    def is_internal(self, annotation: Annotation) -> bool:
        item = self.definition(annotation)
        return isinstance(item, griffe.Class) and item.path not in self.exported_paths

    def definition(self, annotation: Annotation) -> griffe.Object | None:
        """Returns the object of this package that an annotation names."""
        if not isinstance(annotation, griffe.ExprName | griffe.ExprAttribute):
            return None
        package, _, path = annotation.canonical_path.partition(".")
        return resolve(self.package[path]) if package == self.package.name else None

    def alternatives(self, annotation: Annotation) -> list[str]:
        """Returns the members of a union, with the package's type aliases expanded."""
        if not isinstance(annotation, griffe.Expr):
            return [str(annotation)]
        if isinstance(annotation, griffe.ExprBinOp):
            return self.alternatives(annotation.left) + self.alternatives(annotation.right)
        item = self.definition(annotation)
        if isinstance(item, griffe.Attribute) and not isinstance(item.value, griffe.ExprCall):
            return self.alternatives(item.value)
        if isinstance(annotation, griffe.ExprName | griffe.ExprAttribute):
            return [annotation.canonical_name]
        return ["".join(map(self.type_text, annotation))]

    def type_text(self, annotation: Annotation) -> str:
        return " | ".join(sorted(self.alternatives(annotation)))


def resolve(member: griffe.Object | griffe.Alias) -> griffe.Object:
    return member.final_target if isinstance(member, griffe.Alias) else member


def exports(module: griffe.Module) -> Iterator[tuple[str, griffe.Object]]:
    for name, member in module.members.items():
        if isinstance(member, griffe.Module):
            if not name.startswith("_"):
                yield from exports(member)
        elif member.is_public:
            yield member.path, resolve(member)


if __name__ == "__main__":
    print("\n".join(sorted(Api(Path(sys.argv[1]).resolve()).facts())))
