"""Runs rustdoc on two versions of a small crate, which has one module for each kind of change."""

import re
import tempfile
import unittest
from pathlib import Path

import record
import rustdoc
from api import Api

CHANGED, GROWS, NEW, REQUIRED = "removed or changed", "cannot grow", "#[non_exhaustive]", "required item"
# `«old¦new»` marks the difference. Each change has its expected problem, or None if it is compatible.
CHANGES = [
    ("«pub¦» fn f() {}", CHANGED),
    ("pub fn f(_: «u8¦u16») {}", CHANGED),
    ("pub fn f() -> Option<std::«io¦fmt»::Error> { None }", CHANGED),
    ("pub fn f(_: impl Clone «¦+ Send») {}", CHANGED),
    ("pub fn f<T>(_: T) «¦where T: Send» {}", CHANGED),
    ("pub «const¦» fn f() {}", CHANGED),
    ("pub struct S; impl S { pub fn f(&«¦mut» self) {} }", CHANGED),
    ("pub struct S<T>(T); impl<T«¦: Send»> S<T> { pub fn f() {} }", CHANGED),
    ("pub struct S; «#[doc(hidden)] pub use S as Old;¦»", CHANGED),
    ("«#[derive(Clone)]¦» pub struct S;", CHANGED),
    ("pub struct S(«u8¦std::rc::Rc<u8>»);", CHANGED),
    ("pub struct S { pub a: u8, «¦b: u8» }", CHANGED),
    ("«¦#[non_exhaustive]» pub enum E { A }", CHANGED),
    ("pub trait T { fn f(&self) «{}¦;» }", CHANGED),
    ("pub trait T { «¦fn f<A>(&self) {}» }", CHANGED),
    ("pub trait T {} «impl T for u8 {}¦»", CHANGED),
    ("pub struct S { pub a: u8, «¦pub b: u8» }", GROWS),
    ("pub enum E { A, «¦#[doc(hidden)] B» }", GROWS),
    ("#[non_exhaustive] pub enum E { A(u8, «¦u8») }", GROWS),
    ("«¦pub struct S { pub a: u8 }»", NEW),
    ("«¦pub enum E { A }»", NEW),
    ("pub trait T { «¦fn f(&self);» }", REQUIRED),
    ("pub trait T { «¦fn f(&self) {}» }", None),
    ("«¦pub trait T { fn f(&self); }»", None),
    ("«¦#[non_exhaustive] pub enum E { A } pub struct S(u8);»", None),
    ("#[non_exhaustive] pub enum E { A, «¦B» }", None),
    ("#[non_exhaustive] pub struct S { pub a: u8, «¦pub b: u8» }", None),
    ("pub «¦const» fn f(«a¦b»: u8) {}", None),
    ("«pub struct Old;¦pub struct New; pub use New as Old;» pub fn f(_: «Old¦New») {}", None),
    ("«pub struct S;¦mod inner { pub struct S; } pub use inner::*;» pub fn f(_: S) {}", None),
]


def facts_of(source: str, recorded: set[record.Fact]) -> set[record.Fact]:
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "lib.rs")
        file.write_text(source)
        return Api(rustdoc.describe("c", [str(file), "--edition=2024"], {}), recorded, {}).facts()


class Changes(unittest.TestCase):
    def test_only_compatible_changes_pass(self) -> None:
        source = "\n".join(f"pub mod m{index} {{ {code} }}" for index, (code, _) in enumerate(CHANGES))
        old = facts_of(re.sub("«(.*?)¦.*?»", r"\1", source), set())
        new = facts_of(re.sub("«.*?¦(.*?)»", r"\1", source), old)
        problems = list(record.incompatibilities(old, new))
        for index, (code, expected) in enumerate(CHANGES):
            with self.subTest(code):
                found = "\n".join(it for it in problems if it.startswith(f"c::m{index}::"))
                if expected:
                    self.assertIn(expected, found)
                else:
                    self.assertEqual(found, "")

    def test_a_returned_type_without_a_public_name_is_listed(self) -> None:
        facts = facts_of("mod m { pub struct S(pub u8); } pub fn f() -> Vec<m::S> { vec![] }", set())
        self.assertLessEqual({("c::f", "fn() -> Vec<c::_::S>"), ("c::_::S::0", "field u8")}, facts)

    def test_messages_are_exhaustive_and_may_gain_fields(self) -> None:
        message = {("c::M", "struct {}"), ("c::M", "exhaustive"), ("c::M", "impl prost::Message")}
        self.assertEqual(list(record.incompatibilities(set(), message)), [])
        self.assertEqual(list(record.incompatibilities(message, message | {("c::M::a", "field u8")})), [])

    def test_recording_only_adds_compatible_facts(self) -> None:
        old, added = {("c::f", "fn()")}, {("c::g", "fn()")}
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "record")
            record.write(file, old)
            self.assertEqual(record.check(file, old | added, recording=False), ["c::g: not recorded: fn()"])
            for incompatible in (added, old | {("c::E", "enum"), ("c::E", "exhaustive")}):
                self.assertTrue(record.check(file, incompatible, recording=True))
            self.assertEqual(record.read(file), old)
            self.assertEqual(record.check(file, old | added, recording=True), [])
            self.assertEqual(record.read(file), old | added)
