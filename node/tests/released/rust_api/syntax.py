"""Prints the types and signatures in rustdoc's JSON as Rust. Names of function parameters are omitted."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from rustdoc import Json


def listed(before: str, parts: Iterable[str], after: str = "") -> str:
    text = ", ".join(parts)
    return before + text + after if text else ""


def prefixed(prefix: str, text: str | None) -> str:
    return prefix + text if text else ""


@dataclass
class Syntax:
    name_of: Callable[[int], str]
    # The type of the enclosing `impl`. It is printed as `Self`, however the source spells it.
    self_type: str = ""

    def type(self, node: Json) -> str:
        match node:
            case None:
                return ""
            case {"primitive": "never"}:
                return "!"
            case {"primitive": name} | {"generic": name} | {"lifetime": name} | {"const": {"expr": name}}:
                return str(name)
            case {"type": inner}:
                return self.type(inner)
            case {"resolved_path": path}:
                text = self.path(path)
                return "Self" if text == self.self_type else text
            case {"tuple": types}:
                return f"({', '.join(map(self.type, types))}{',' * (len(types) == 1)})"
            case {"slice": inner}:
                return f"[{self.type(inner)}]"
            case {"array": {"type": inner, "len": length}}:
                return f"[{self.type(inner)}; {length}]"
            case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": mutable, "type": inner}}:
                return f"&{lifetime + ' ' if lifetime else ''}{'mut ' * mutable}{self.type(inner)}"
            case {"raw_pointer": {"is_mutable": mutable, "type": inner}}:
                return f"*{'mut' if mutable else 'const'} {self.type(inner)}"
            case {"impl_trait": bounds}:
                return f"impl {self.bounds(bounds)}"
            case {"dyn_trait": {"traits": traits, "lifetime": lifetime}}:
                return f"dyn {' + '.join(map(self.trait, traits))}{prefixed(' + ', lifetime)}"
            case {"function_pointer": function}:
                return self.binder(function) + self.function(function)
            case {"qualified_path": {"self_type": inner, "name": name, "args": arguments}}:
                return f"{self.type(inner)}::{name}{self.arguments(arguments)}"
        raise ValueError(f"unknown kind of type: {node}")

    def path(self, node: Json) -> str:
        return self.name_of(node["id"]) + self.arguments(node["args"])

    def arguments(self, node: Json) -> str:
        match node:
            case None:
                return ""
            case {"angle_bracketed": {"args": arguments, "constraints": constraints}}:
                return listed("<", [*map(self.type, arguments), *map(self.constraint, constraints)], ">")
            case {"parenthesized": {"inputs": inputs, "output": output}}:
                return f"({', '.join(map(self.type, inputs))}){prefixed(' -> ', self.type(output))}"
        raise ValueError(f"unknown kind of arguments: {node}")

    def constraint(self, node: Json) -> str:
        if "equality" in node["binding"]:
            return f"{node['name']} = {self.type(node['binding']['equality'])}"
        return f"{node['name']}: {self.bounds(node['binding']['constraint'])}"

    def bounds(self, nodes: Json) -> str:
        return " + ".join(sorted(map(self.bound, nodes)))

    def bound(self, node: Json) -> str:
        match node:
            case {"trait_bound": trait}:
                return ("?" if trait["modifier"] == "maybe" else "") + self.trait(trait)
            case {"outlives": lifetime}:
                return str(lifetime)
            case {"use": captured}:
                return f"use<{', '.join(name for each in captured for name in each.values())}>"
        raise ValueError(f"unknown kind of bound: {node}")

    def trait(self, node: Json) -> str:
        return self.binder(node) + self.path(node["trait"])

    def binder(self, node: Json) -> str:
        return prefixed("for", self.parameters(node["generic_params"]))

    def parameters(self, nodes: Json) -> str:
        return listed("<", filter(None, map(self.parameter, nodes)), ">")

    def parameter(self, node: Json) -> str:
        name: str = node["name"]
        match node["kind"]:
            case {"type": {"is_synthetic": True}}:
                return ""  # `impl Trait` is printed as the type of its argument
            case {"type": {"bounds": bounds, "default": default}}:
                return name + prefixed(": ", self.bounds(bounds)) + prefixed(" = ", self.type(default))
            case {"lifetime": {"outlives": lifetimes}}:
                return name + prefixed(": ", " + ".join(lifetimes))
            case {"const": {"type": inner, "default": default}}:
                return f"const {name}: {self.type(inner)}{prefixed(' = ', default)}"
        raise ValueError(f"unknown kind of parameter: {node}")

    def predicate(self, node: Json) -> str:
        match node:
            case {"bound_predicate": bound}:
                return f"{self.binder(bound)}{self.type(bound['type'])}: {self.bounds(bound['bounds'])}"
            case {"lifetime_predicate": {"lifetime": lifetime, "outlives": lifetimes}}:
                return f"{lifetime}: {' + '.join(lifetimes)}"
        raise ValueError(f"unknown kind of predicate: {node}")

    def declaration(self, keyword: str, node: Json, rest: str = "") -> str:
        """Returns `keyword<parameters>rest where predicates`."""
        generics = node.get("generics", {"params": [], "where_predicates": []})
        where = listed(" where ", sorted(map(self.predicate, generics["where_predicates"])))
        return keyword + self.parameters(generics["params"]) + rest + where

    def function(self, node: Json) -> str:
        header, signature = node["header"], node["sig"]
        keyword = "async " * header["is_async"] + "unsafe " * header["is_unsafe"] + "fn"
        inputs = ", ".join("self: " * (name == "self") + self.type(it) for name, it in signature["inputs"])
        return self.declaration(
            keyword, node, f"({inputs}){prefixed(' -> ', self.type(signature['output']))}"
        )
