//! The `output` test, shared by the example packages whose programs exit on their own.

mod programs;

#[test]
fn program_prints_its_documentation() {
    let program = env!(concat!("CARGO_BIN_EXE_", env!("CARGO_PKG_NAME")));
    let source = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/src/main.rs"));
    programs::assert_prints_documentation(program.as_ref(), source);
}
