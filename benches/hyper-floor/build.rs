//! Links the steps of a gated write.

fn main() {
    println!("cargo::rerun-if-changed=../write_floor.c");
    cc::Build::new()
        .file("../write_floor.c")
        .define("main", "floor_main")
        .compile("write_floor");
}
