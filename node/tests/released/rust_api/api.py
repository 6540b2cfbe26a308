"""Lists the public API of a crate as facts, each of which a program may rely on."""

from collections import defaultdict
from collections.abc import Iterator

from record import Fact
from rustdoc import Json
from syntax import Syntax, listed, prefixed

# These hidden items are public only for the crates under node/.
INTERNAL = {
    "client::identity",
    "client::progress",
    "client::subscriber::relay",
    "client::subscriber::relaying",
    "client::Subscription::relaying",
    "client::tls::Tls::is_plain_server",
    "client::tls::Tls::trust_plain_peers",
}
# The other traits that the compiler implements by itself depend on its version.
AUTO_TRAITS = {"Send", "Sync", "Unpin"}
# Programs cannot call these traits.
IGNORED_TRAITS = {"Drop", "StructuralPartialEq", "TrivialClone"}
# prost derives these traits only if all fields have them, and a message may gain any field.
FIELD_TRAITS = {"impl Copy", "impl Eq", "impl Hash"}

# The kind of an item and the path of its definition, which identify the item across crates.
Definition = tuple[str, ...]


def kind_of(item: Json) -> tuple[str, Json]:
    [(kind, inner)] = item["inner"].items()
    return kind, inner


class Api:
    def __init__(self, crate: Json, recorded: set[Fact], names: dict[Definition, str], at: str = "") -> None:
        """`names` has the public names of the items of this crate's dependencies, and gains this crate's.

        `at` is the crate's path, if programs use it as a module of another crate.
        """
        self.items = {int(id): item for id, item in crate["index"].items() if item["crate_id"] == 0}
        self.definitions = {int(id): (it["kind"], *it["path"]) for id, it in crate["paths"].items()}
        self.names = names
        self.syntax = Syntax(self.name_of)
        self.root = at.partition("::")[0] or self.items[crate["root"]]["name"].removeprefix("understudy_")
        self.paths: dict[int, list[str]] = defaultdict(list)
        if at:
            self.paths[crate["root"]].append(at)
        self.find_paths(at or self.root, crate["root"])
        self.pending = [id for id in self.paths if id in self.items]
        # An item keeps its recorded name, so that a new alias changes no signature.
        known = {path for path, text in recorded if not text.startswith("use ")}
        for id in self.pending:
            own_name = f"::{self.items[id]['name']}"
            ranked = ((it not in known, not it.endswith(own_name), len(it), it) for it in self.paths[id])
            names[self.definitions[id]] = min(ranked)[-1]

    def find_paths(self, prefix: str, module: int) -> None:
        inner = kind_of(self.items[module])[1]
        for id in inner.get("items", inner.get("variants")):
            export = self.items[id]["inner"].get("use", self.items[id])
            path, target = f"{prefix}::{export['name']}", export["id"]
            if export.get("is_glob"):
                self.find_paths(prefix, target)
            elif path not in INTERNAL:
                self.paths[target].append(path)
                if target in self.items and "module" in self.items[target]["inner"]:
                    self.find_paths(path, target)

    def name_of(self, id: int) -> str:
        """Returns a name that stays the same if the item moves between private modules."""
        definition = self.definitions[id]
        if id in self.items and definition not in self.names:
            # A program cannot name this type, but can use its fields. rustdoc omits its impls.
            self.names[definition] = f"{self.root}::_::{definition[-1]}"
            self.pending.append(id)
        if definition in self.names:
            return self.names[definition]
        _, crate, *path = definition
        if crate not in ("std", "core", "alloc"):
            return "::".join([crate, *path[-1:]])
        return "::".join([path[0], path[-1]] if path[0] in ("io", "fmt") else path[-1:])

    def facts(self) -> set[Fact]:
        facts: set[Fact] = set()
        for id, paths in self.paths.items():
            name = self.name_of(id)
            facts.update((path, f"use {name}") for path in paths if path != name)
        while self.pending:
            id = self.pending.pop()
            facts.update(self.item(self.name_of(id), self.items[id], self.syntax))
        return facts

    def reexport(self, path: str, public_path: str) -> set[Fact]:
        """Returns the facts of one item, under the path at which another crate exports it."""
        [id] = (id for id, paths in self.paths.items() if path in paths)
        self.names[self.definitions[id]] = public_path
        return set(self.item(public_path, self.items[id], self.syntax))

    def item(self, path: str, item: Json, syntax: Syntax) -> Iterator[Fact]:
        kind, inner = kind_of(item)
        match kind:
            case "module" | "macro":
                yield path, kind
            case "constant" | "assoc_const" | "static":
                yield path, f"{'static' if kind == 'static' else 'const'} {syntax.type(inner['type'])}"
            case "type_alias" | "assoc_type":
                rest = prefixed(": ", syntax.bounds(inner.get("bounds", [])))
                yield (
                    path,
                    syntax.declaration("type", inner, rest + prefixed(" = ", syntax.type(inner["type"]))),
                )
            case "function":
                yield path, syntax.function(inner)
                if inner["header"]["is_const"]:
                    yield path, "const"
            case "struct_field":
                yield path, f"field {syntax.type(inner)}"
            case "struct" | "enum" | "variant":
                yield from self.data_type(path, item)
            case "trait":
                yield from self.trait(path, inner)
            case _:
                raise ValueError(f"{path} is of the unknown kind {kind}")

    def members(self, path: str, ids: list[int], syntax: Syntax) -> Iterator[Fact]:
        for member in (self.items[id] for id in ids if id is not None):
            if (name := f"{path}::{member['name']}") not in INTERNAL:
                yield from self.item(name, member, syntax)

    def data_type(self, path: str, item: Json) -> Iterator[Fact]:
        kind, inner = kind_of(item)
        match inner.get("kind"):
            case {"tuple": members}:
                shape, has_private = "()", None in members
            case {"plain": body} | {"struct": body}:
                shape, members, has_private = " {}", body["fields"], body["has_stripped_fields"]
            case _:
                shape, members, has_private = "", inner.get("variants", []), False
        discriminant = prefixed(" = ", (inner.get("discriminant") or {}).get("value"))
        yield path, self.syntax.declaration(kind, inner, "" if has_private else shape + discriminant)
        # Older versions of rustdoc print attributes as in the source.
        if not has_private and not any(it in ("non_exhaustive", "#[non_exhaustive]") for it in item["attrs"]):
            yield path, "exhaustive"
        yield from self.members(path, members, self.syntax)
        impls = {fact for id in inner.get("impls", []) for fact in self.impl(path, id)}
        is_oneof = path.startswith("proto::v1::") and (path, "impl Default") not in impls
        if is_oneof or (path, "impl prost::Message") in impls:
            impls -= {(path, trait) for trait in FIELD_TRAITS}
        yield from impls

    def trait(self, path: str, inner: Json) -> Iterator[Fact]:
        bounds = prefixed(": ", self.syntax.bounds(inner["bounds"]))
        yield path, self.syntax.declaration("trait", inner, bounds + " unsafe" * inner["is_unsafe"])
        if inner["is_dyn_compatible"]:
            yield path, "dyn"
        yield from self.members(path, inner["items"], self.syntax)
        for member in (self.items[id] for id in inner["items"]):
            body = kind_of(member)[1]
            if body.get("has_body") or body.get("value"):
                yield f"{path}::{member['name']}", "provided"
        for id in inner["implementations"]:
            # The impls for this crate's types are listed with those types.
            if id in self.items and self.implementor(id) not in self.items:
                yield from self.impl(path, id)

    def implementor(self, impl: int) -> Json:
        return self.items[impl]["inner"]["impl"]["for"].get("resolved_path", {}).get("id")

    def impl(self, path: str, id: int) -> Iterator[Fact]:
        inner = self.items[id]["inner"]["impl"] if id in self.items else None
        if not inner or inner["blanket_impl"] or inner["is_negative"]:
            return
        syntax = Syntax(self.name_of, self.syntax.type(inner["for"]))
        target = "" if syntax.self_type == path else f" for {syntax.self_type}"
        if not inner["trait"]:
            context = f" in {syntax.declaration('impl', inner, target)}" if target else ""
            yield from ((name, text + context) for name, text in self.members(path, inner["items"], syntax))
            return
        trait = syntax.path(inner["trait"])
        if inner["is_synthetic"]:
            if trait in AUTO_TRAITS:
                yield path, f"impl {trait}"
        elif trait not in IGNORED_TRAITS:
            members = (self.items[id] for id in inner["items"])
            types = {it["name"]: it["inner"].get("assoc_type") for it in members}
            body = sorted(f"{name} = {syntax.type(it['type'])}" for name, it in types.items() if it)
            yield path, syntax.declaration("impl", inner, f" {trait}{target}") + listed(" { ", body, " }")
