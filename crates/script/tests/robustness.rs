//! No script makes the interpreter panic, or use more of the processor's stack than a thread has.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
#![allow(clippy::disallowed_methods, reason = "the test runs on threads with small stacks")]

#[path = "support/programs.rs"]
mod programs;
#[path = "support/property.rs"]
mod property;
mod support;

use std::cell::Cell;
use std::rc::Rc;

use kvorum_script::{Budget, Demand, End, Library, RedisVersion, Reply, Script, Watchdog};
use support::Plain;

const BUDGET: Budget = Budget { work: 200_000, memory: 4 << 20 };

/// Half of what a thread has by default.
const STACK: usize = 1 << 20;

fn on_small_stack(run: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new().stack_size(STACK).spawn(run).unwrap().join().unwrap();
}

/// `KVORUM_PROGRAMS` is their number, `KVORUM_SEED` the first seed.
#[test]
fn no_script_panics_or_exceeds_its_budget_or_runs_differently_again() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (first, count) = (number("KVORUM_SEED", 1), number("KVORUM_PROGRAMS", 10_000));
    on_small_stack(move || {
        let mut completed = 0;
        for seed in first..first + count {
            let source = property::source(seed);
            let outcome = std::panic::catch_unwind(|| property::check(seed, &source));
            let outcome = outcome.unwrap_or_else(|_| panic!("seed {seed}: {}", source.escape_ascii()));
            completed += u64::from(outcome.is_some_and(|outcome| matches!(outcome.end, End::Reply(_))));
        }
        assert!(completed > count / 20, "only {completed} of {count} scripts gave a reply");
    });
}

#[test]
fn deep_nesting_fits_on_a_small_stack() {
    const SCRIPTS: &[&str] = &[
        "local function f() return (string.gsub('a', 'a', f)) end return f()",
        "local function f() return pcall(f) end return f()",
        "local function f() return select(2, pcall(f)) end return f()",
        "local function f() return coroutine.wrap(f)() end return f()",
        "local function f(a, b) table.sort({1, 2, 3}, f) return true end f()",
        "local t = setmetatable({}, {}) getmetatable(t).__index = function(t, k) return t[k .. 'x'] end return t.x",
        "local t = setmetatable({}, {}) getmetatable(t).__add = function(a, b) return a + b end return t + t",
        "local t = setmetatable({}, {}) getmetatable(t).__concat = function(a, b) return a .. b end return t .. t",
        "local t = setmetatable({}, {}) getmetatable(t).__lt = function(a, b) return a < b end return t < t",
        "local t = setmetatable({}, {}) getmetatable(t).__tostring = tostring return tostring(t)",
        "local t = setmetatable({}, {}) getmetatable(t).__call = function(t) return t() + 1 end return t()",
        "local function f() table.foreach({1}, f) end f()",
        "local function f() return load(f) end return f()",
        "local t = {} for i = 1, 990 do t = {t} end return t",
        "local t = {} for i = 1, 990 do t = {t} end return cjson.encode(t)",
        "return cjson.decode(string.rep('[', 990) .. string.rep(']', 990))",
        "local t = {} t[1] = t return t",
        "return cmsgpack.unpack(string.rep('\\145', 990) .. '\\1')",
        "return string.find(string.rep('a', 300), string.rep('a?', 190) .. 'b')",
        "return string.find(string.rep('a', 300), string.rep('a?', 300) .. 'b')",
        "return loadstring('return ' .. string.rep('(', 190) .. '1' .. string.rep(')', 190))()",
        "return loadstring('return ' .. string.rep('{', 190) .. string.rep('}', 190))()",
        "return loadstring('return ' .. string.rep('-', 190) .. '1')()",
        "return loadstring('return ' .. string.rep('- ', 190) .. '1')()",
        "return loadstring('return ' .. string.rep('function() return ', 90) .. '1' .. string.rep(' end', 90))()",
        "return loadstring(string.rep('if true then ', 190) .. string.rep(' end', 190))()",
        "return loadstring('return ' .. string.rep('1 .. ', 190) .. '1')()",
        "return loadstring('return ' .. string.rep('2 ^ ', 190) .. '1')()",
        "return loadstring('local a = ' .. string.rep('a.', 10000) .. 'a')",
        "return loadstring('return ' .. string.rep('1 + ', 10000) .. '1')()",
        "return loadstring('return f' .. string.rep('()', 10000))",
        "return loadstring(string.rep('x', 10000))",
    ];
    on_small_stack(|| {
        let budget = Budget { work: 20_000_000, memory: 64 << 20 };
        for source in SCRIPTS {
            println!("{source}");
            let script = Script::compile(source.as_bytes(), budget).unwrap();
            script.run(&[], &[], budget, &mut Plain::default());
        }
    });
}

#[test]
fn a_budget_that_is_too_small_stops_the_compiler() {
    let source = "x = 1 ".repeat(100_000);
    let error = Script::compile(source.as_bytes(), BUDGET).unwrap_err();
    assert_eq!(error, kvorum_script::CompileError::OutOfBudget);
}

#[test]
fn a_script_learns_nothing_of_earlier_calls() {
    let budget = Budget { work: 1_000_000, memory: 1 << 20 };
    let source = "math.randomseed(5) cjson.encode_sparse_array(true) redis.setresp(3) return tostring({}) .. cjson.encode({[50] = 1})";
    let script = Script::compile(source.as_bytes(), budget).unwrap();
    let first = script.run(&[], &[], budget, &mut Plain::default());
    assert!(
        matches!(&first.end, End::Reply(Reply::Bulk(text)) if text.starts_with(b"table: 0x")),
        "{first:?}"
    );
    for _ in 0..3 {
        assert_eq!(script.run(&[], &[], budget, &mut Plain::default()), first);
    }
}

#[test]
fn only_memory_limits_the_depth_of_a_pattern() {
    on_small_stack(|| {
        let source = b"return select(2, string.find(string.rep('a', 1e5), string.rep('a?', 1e5)))";
        let script = Script::compile(source, BUDGET).unwrap();
        let run =
            |memory| script.run(&[], &[], Budget { work: 5_000_000, memory }, &mut Plain::default()).end;
        assert_eq!(run(8 << 20), End::Reply(Reply::Integer(100_000)));
        assert_eq!(run(2 << 20), End::OutOfMemory);
    });
}

#[test]
fn weak_tables_and_dumps_do_not_accumulate_memory() {
    let budget = Budget { work: 50_000_000, memory: 256 << 10 };
    let source = b"local w = setmetatable({}, {__mode = 'k'}) for i = 1, 5000 do w[{string.dump(function() end)}] = i end";
    let script = Script::compile(source, budget).unwrap();
    assert_eq!(script.run(&[], &[], budget, &mut Plain::default()).end, End::Reply(Reply::Null));
}

#[test]
fn registered_functions_survive_a_collection_during_the_load() {
    let budget = Budget { work: 1_000_000, memory: 256 << 10 };
    let source = b"#!lua name=l\nredis.register_function('f', function() return 1 end) for i = 1, 10000 do local t = {} end";
    let library = Library::load(RedisVersion::V8_6, source, budget, &mut Plain::default()).unwrap();
    let outcome = library.call("f", &[], &[], budget, &mut Plain::default()).unwrap();
    assert_eq!(outcome.end, End::Reply(Reply::Integer(1)));
    // The frozen collector frees them, which must not panic.
    let library = Library::load(RedisVersion::V7_0, source, budget, &mut Plain::default()).unwrap();
    let outcome = library.call("f", &[], &[], budget, &mut Plain::default()).unwrap();
    assert!(matches!(outcome.end, End::Error(_)), "{:?}", outcome.end);
}

#[test]
fn version_7_0_keeps_its_limits() {
    let source = b"local w = setmetatable({}, {__mode = 'v'}) w[1] = {} collectgarbage() assert(w[1])
        assert(not pcall(string.dump, function() end))
        assert(string.find('', string.rep('a*', 199)) and not pcall(string.find, '', string.rep('a*', 200)))
        assert(tostring(tonumber('nan')) == '-nan')";
    let script = Script::compile_for(RedisVersion::V7_0, source, BUDGET).unwrap();
    assert_eq!(script.run(&[], &[], BUDGET, &mut Plain::default()).end, End::Reply(Reply::Null));
}

#[test]
fn a_library_can_be_the_last_operand_of_or() {
    let source = b"local none, own = nil, {len = 5} return (none or own or string).len";
    let end = |version| {
        Script::compile_for(version, source, BUDGET).unwrap().run(&[], &[], BUDGET, &mut Plain::default()).end
    };
    assert_eq!(end(RedisVersion::V8_6), End::Reply(Reply::Integer(5)));
    assert_eq!(end(RedisVersion::V7_0), End::OutOfWork, "logs of level 1 are frozen");
}

#[test]
fn a_million_operators_compile_on_a_small_stack() {
    on_small_stack(|| {
        let budget = Budget { work: 100_000_000, memory: 64 << 20 };
        for (link, result) in [("+a", 1_000_001), (" and a", 1)] {
            let source = format!("local a = 1 return a{}", link.repeat(1_000_000));
            let script = Script::compile(source.as_bytes(), budget).unwrap();
            assert_eq!(
                script.run(&[], &[], budget, &mut Plain::default()).end,
                End::Reply(Reply::Integer(result))
            );
        }
    });
}

#[test]
fn one_repetition_or_replacement_keeps_to_the_budget() {
    const LARGEST_BUDGET: u64 = 63;
    let end = |source: &str| property::check(LARGEST_BUDGET, source.as_bytes()).unwrap().end;
    assert_eq!(end("string.find(('a'):rep(4000), '[' .. ('b'):rep(4000) .. 'a]*')"), End::OutOfWork);
    assert_eq!(end("string.gsub(('a'):rep(10000), '.+', ('%0'):rep(5000))"), End::OutOfWork);
}

#[test]
fn the_watchdog_can_stop_a_long_insertion() {
    struct StopsAtThirdCall(Cell<u8>);
    impl Watchdog for StopsAtThirdCall {
        fn demand(&self, _: u64) -> Demand {
            if self.0.replace(self.0.get() + 1) < 2 { Demand::Continue } else { Demand::Stop }
        }
    }
    let mut host = Plain { watchdog: Some(Rc::new(StopsAtThirdCall(Cell::new(0)))), ..Plain::default() };
    let script = Script::compile(b"table.insert({}, -1e7, 1)", BUDGET).unwrap();
    assert_eq!(script.run(&[], &[], Budget { work: u64::MAX, ..BUDGET }, &mut host).end, End::Stopped);
}
