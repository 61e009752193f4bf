"""Small crates on which each run tests the rules of `rules`."""

import sys

from .rules import CENTRAL, CLUSTER, DB, check
from .source import Sources


def samples() -> list[tuple[dict[str, str], str | None]]:
    """Returns small crates, each with a part of the one fault that it has.

    A file is in DB, unless its name begins with `cluster/`. `central.rs` has the central types.
    """

    def function(line_count: int, line: str = "g();") -> str:
        return "fn f<'a, T>(x: &'a [T; 2]) {\n" + f"{line}\n" * (line_count - 2) + "}\n"

    def struct(count: int, visibility: str = "pub") -> str:
        return "pub struct S {" + f"{visibility} x: Map<u8, u8>," * count + "}\n"

    def central(count: int) -> str:
        return "pub struct Db {" + "x: a::Map<u8, u8>," * count + "}\n"

    def block(head: str, count: int, method: str = "fn f() { fn inner() {} }") -> str:
        return head + " {\n" + f"{method}\n" * count + "}\n"

    generic = "impl<T: Fn() -> Vec<u8>> a::S<T>\nwhere T: for<'a> U"
    through_parent = {"d/a/x.rs": "use crate::d::B;", "d/b.rs": "use super::a::x::X;"}
    circle = {"a.rs": "use super::b::B;", "b.rs": "use super::a::A;"}
    test, long, back = "#[cfg(test)]\n", function(101), {"b/mod.rs": "use crate::a::A;"}
    return [
        ({"a.rs": function(100) + struct(12) + struct(13, "")}, None),
        ({"a.rs": "trait T { fn g(); }\n" + long}, "a.rs:2: fn f has 101 lines"),
        ({"a.rs": function(101, """g('}', '"', "\\"}", r#""}"#); // }""")}, "101 lines"),
        ({"a.rs": test + long + test + "mod tests {" + long + "}"}, None),
        ({"a.rs": test + "mod t;", "a/t/mod.rs": long, "a/t/u.rs": long}, None),
        ({"a.rs": test + '#[path = "t.rs"]\nmod tests;', "t.rs": long}, None),
        ({"a.rs": test + "mod t;\nmod u;", "a/u.rs": long}, "101 lines"),
        ({"a.rs": "struct S {" + test + "x: u8 }" + long}, "101 lines"),
        ({"a.rs": "#[cfg(not(test))]\n" + long}, "101 lines"),
        ({"a.rs": struct(13, "pub(super)")}, "struct S has 13 public fields"),
        ({"a.rs": "#[derive(Debug, Deserialize)]\n#[serde(default)]\n" + struct(13)}, None),
        ({"a.rs": "#[derive(Serialize)]\nstruct T;\n" + struct(13)}, "13 public fields"),
        ({"a/x.rs": "fn f() { crate::b::g() }"} | back, "a -> b"),
        ({"a/x.rs": "use crate::{c::{C, D}, b::B};"} | back, "a -> b"),
        ({"a/x.rs": "use super::super::b;"} | back, "a -> b"),
        ({"a.rs": "use crate::c;", "c.rs": "use crate::b;"} | back, "c -> b"),
        ({"a/x.rs": "use super::b; use crate::{a, c::{d, b}}; // crate::b"} | back, None),
        ({"a.rs": test + "use crate::b; mod m { use super::b; }"} | back, None),
        ({"d/a/x.rs": "use crate::d::b::B;", "d/b.rs": "use super::a::x::X;"}, "a -> b"),
        ({"d/e/a/x.rs": "use super::super::b;", "d/e/b/y.rs": "use crate::d::e::{a};"}, "a -> b"),
        ({"d/a.rs": "use super::b::B;", "d/b.rs": "use super::a::A;"}, None),
        ({"d/mod.rs": "mod b; pub use b::B;"} | through_parent, "a -> b"),
        ({"d/mod.rs": "mod b; use self::b::{c::B, C};"} | through_parent, "a -> b"),
        ({"d/mod.rs": "mod a; use a::x::X; struct B;"} | through_parent, None),
        ({"primary/x.rs": "use crate::replica::R;", "replica.rs": ""}, "must not import"),
        ({"a.rs": central(15) + "impl Db {}" * 10 + "impl DbFiles {}" + test + "impl Db {}"}, None),
        ({"a.rs": central(16)}, "struct Db has 16 fields"),
        ({"a.rs": "impl Db {}" * 9, "b.rs": "impl T for Db {} impl a::Db {}"}, "11 impl blocks"),
        ({"central.rs": ""}, "struct Db is not in"),
        ({"central.rs": "", "cluster/a.rs": central(1)}, "struct Db is not in"),
        ({"cluster/a.rs": "impl Election {}" * 2}, "Election has 2 impl blocks"),
        ({"a.rs": "impl Election {}" * 2, "cluster/a.rs": "impl Db {}" * 11}, None),
        ({"a.rs": block("trait T", 20) + block("impl S", 60) + block("impl T for S", 20)}, None),
        ({"a.rs": block("pub trait T: Send", 21, "fn f();")}, "trait T has 21 methods"),
        ({"a.rs": block("impl S", 60), "b.rs": block(generic, 1)}, "type S has 61 methods"),
        ({"a.rs": block("impl S", 60), "cluster/a.rs": block("impl S", 1)}, None),
        ({"a.rs": block("impl S", 61, test + "fn f() {}") + block("impl Primary", 61)}, None),
        ({"a.rs": block("impl Primary<'_>", 147)}, "Primary has 147 methods"),
        ({"a.rs": "fn f() { node.role.view.publish(state) }"}, "only the role's owner"),
        ({"cluster/role/a.rs": "fn f() { node.role.view.publish(state) }"}, None),
        (circle, None),
        ({f"cluster/{name}": text for name, text in circle.items()}, "a -> b"),
        ({f"cluster/d/{name}": text for name, text in circle.items()}, "a -> b"),
    ]


def check_samples() -> None:
    for files, expected in samples():
        texts: Sources = {}
        for name, (crate, _, _) in CENTRAL.items():
            path = crate / "central.rs"
            texts[path] = texts.get(path, "") + f"struct {name} {{}}"
        for name, text in files.items():
            inner = name.removeprefix("cluster/")
            texts[(DB if inner == name else CLUSTER) / inner] = text
        faults = check(texts).faults
        is_right = len(faults) == 1 and expected in faults[0] if expected else not faults
        if not is_right:
            sys.exit(f"shape: this script is wrong: expected {expected}, got {faults}, in {files}")
