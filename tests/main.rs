//! The end-to-end suites, as one program, because each program takes seconds to link. The names of their tests begin with
//! `suite::`, the chapter and the suite.

#[path = "e2e/mod.rs"]
mod suite;
