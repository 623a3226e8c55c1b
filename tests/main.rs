//! The end-to-end suites, as one program, because each program takes seconds to link. The names of their tests begin with `suite::`.

#[path = "e2e/mod.rs"]
mod suite;
