//! The code generator: a stack machine that turns [`Event`]s into functions.
//!
//! - `code`: the instructions, constants and open jumps of a function;
//! - `frame`: its registers and variables;
//! - `operand`: values that are not in a register yet, and how they get there;
//! - `expression`, `logic`, `list`, `control`: the events of operators and fields, of `and`, `or` and `not`, of value lists, and of branches
//!   and loops.
//!
//! Contract: the instructions for a source never change. Scripts are charged for each one, and `string.dump` shows them. They are those that
//! the compiler of Lua 5.1 chooses (see `LICENSE-LUA`), except where [`Target::Machine`] is handled separately.

mod code;
mod control;
mod expression;
mod frame;
mod list;
mod logic;
mod operand;

use std::sync::Arc;

use self::code::{Code, Jumps};
use self::control::Control;
use self::frame::Frame;
use self::list::Constructor;
use self::operand::{Operand, Place};
use super::bytecode::Listing;
use super::error::{LimitError, Limited, Rejection, SyntaxError};
use super::event::Event;
use crate::machine::image::Image;
use crate::machine::meter::{Fault, Meter};
use crate::machine::op::{Capture, Count, Function, Op};
use crate::value::{StringId, TableId, Value};

type Result<T = ()> = std::result::Result<T, LimitError>;

/// What the code is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Target {
    Machine,
    /// A binary chunk. Such code is only encoded, and never runs.
    Chunk,
}

/// What all functions of a source share.
pub(super) struct Unit<'a> {
    pub(super) target: Target,
    pub(super) image: &'a Image,
    /// The global variables if they are known and never change, so that libraries become constants.
    pub(super) globals: Option<TableId>,
    pub(super) meter: &'a Meter,
    pub(super) name: StringId,
    /// See [`Function::text`].
    pub(super) text: Option<Arc<[u8]>>,
}

pub(super) struct Generator<'a> {
    unit: &'a Unit<'a>,
    current: Builder<'a>,
    /// The outermost function is the first.
    enclosing: Vec<Builder<'a>>,
    finished: Finished,
}

/// The functions that have ended.
#[derive(Default)]
struct Finished {
    count: usize,
    /// Only for [`Target::Chunk`].
    listings: Vec<Listing>,
}

/// An unfinished function.
struct Builder<'a> {
    unit: &'a Unit<'a>,
    code: Code<'a>,
    frame: Frame,
    functions: Vec<Function>,
    operands: Vec<Operand>,
    /// For each open `and` or `or`, the jumps that skip its right operand.
    shortcuts: Vec<Jumps>,
    constructors: Vec<Constructor>,
    controls: Vec<Control>,
    /// For each open scope, the number of variables outside it.
    scopes: Vec<u8>,
    /// The variables that the current statement will declare.
    announced: Vec<StringId>,
    /// The left side of the current assignment.
    targets: Vec<Place>,
}

impl<'a> Generator<'a> {
    pub(super) fn new(unit: &'a Unit<'a>) -> Generator<'a> {
        let mut current = Builder::new(unit, 0);
        current.frame.has_varargs = true;
        current.frame.uses_varargs = true;
        Generator { unit, current, enclosing: Vec::new(), finished: Finished::default() }
    }

    /// `line` is that of the last consumed token.
    pub(super) fn accept(&mut self, event: Event, line: u32) -> std::result::Result<(), Rejection> {
        let function = &mut self.current;
        function.code.line = line;
        match event {
            Event::Literal(value) => function.literal(value),
            Event::Varargs if !function.frame.has_varargs => return Err(SyntaxError::NoVarargs.into()),
            Event::Varargs => function.varargs(),
            Event::Variable { name, is_read } => match self.resolve(name)? {
                Some(place) => self.current.operands.push(Operand::Place(place)),
                None => self.current.global(name, is_read),
            },
            Event::Parenthesized => function.map_top(|function, top| Ok(function.evaluate(top)))?,
            Event::Unary { operator, line } => {
                function.map_top(|function, top| function.unary(operator, top, line))?
            }
            Event::Infix(operator) => function.infix(operator)?,
            Event::Binary { operator, line } => {
                function.map_top(|function, right| function.binary(operator, right, line))?
            }

            Event::Dot => function.map_top(Builder::dot)?,
            Event::Field { name, is_read } => {
                function.map_top(|function, table| function.field(table, name, is_read))?
            }
            Event::OpenBracket => function.map_top(Builder::held)?,
            Event::CloseBracket => function.map_top(Builder::key)?,
            Event::Index => function.map_top(|function, key| {
                let table = function.pop();
                function.index(table, key)
            })?,
            Event::Callee => function.map_top(|function, top| function.append(top).map(Operand::Register))?,
            Event::Method(name) => function.map_top(|function, object| function.method(object, name))?,
            Event::ListValue => function.append_top()?,
            Event::Values { consumer, count } => function.values(consumer, count as usize)?,

            Event::BeginTable => function.begin_table()?,
            Event::TableEntry => function.table_entry()?,
            Event::TableItem => function.table_item(),
            Event::TableKey => function.table_key(),
            Event::TableValue => function.assign_top()?,
            Event::EndTable => function.end_table()?,

            Event::BeginFunction { line, chunk_line } => {
                let inner = Builder::new(self.unit, if function.is_chunk() { chunk_line } else { line });
                self.enclosing.push(std::mem::replace(function, inner));
            }
            Event::Parameters { has_varargs } => {
                function.frame.has_varargs = has_varargs;
                function.frame.parameters = function.announced.len() - usize::from(has_varargs);
                function.allocate_announced()?;
            }
            Event::EndFunction => {
                let inner = std::mem::replace(function, take_top(&mut self.enclosing));
                function.functions.push(inner.finish(&mut self.finished).map_err(Rejection::Stopped)?);
            }
            Event::Closure => function.closure(),

            Event::Name(name) => function.announced.push(name),
            Event::LocalName(name) => {
                function.announced.push(name);
                Limited::Variables.check(function.announced.len(), function.frame.first_line)?;
            }
            Event::BeginLocalFunction(name) => {
                function.announced.push(name);
                function.allocate_announced()?;
            }
            Event::EndLocalFunction => function.end_local_function(),
            Event::Define { line } => function.define(line)?,
            Event::Target => function.target()?,
            Event::Discard => function.discard()?,

            Event::BeginScope => function.begin_scope(),
            Event::EndScope => function.end_scope(),
            Event::Condition => function.condition()?,
            Event::BeginIf => function.begin_control(false),
            Event::BeginLoop => function.begin_control(true),
            Event::Otherwise => function.otherwise(),
            Event::LoopHead => function.loop_head(),
            Event::Again => function.again(),
            Event::Until => function.until(),
            Event::ForState(names) => function.frame.declare(names, function.code.len())?,
            Event::BeginForBody(kind) => function.begin_for_body(kind)?,
            Event::EndForBody { kind, line } => function.end_for_body(kind, line),
            Event::Break => function.leave_loop()?,
            Event::EndIf | Event::EndLoop => function.end_control(),
        }
        Ok(())
    }

    /// The function of the whole source, which ends on `line`, and the listings by [`Function::ordinal`].
    pub(super) fn finish(mut self, line: u32) -> std::result::Result<(Function, Vec<Listing>), Fault> {
        self.current.code.line = line;
        Ok((self.current.finish(&mut self.finished)?, self.finished.listings))
    }

    /// The visible variable of this name, if there is one. One of an enclosing function is captured by every function in between.
    fn resolve(&mut self, name: StringId) -> Result<Option<Place>> {
        let meter = self.unit.meter;
        if let Some(register) = self.current.frame.refer_to(name, meter) {
            return Ok(Some(Place::Local(register)));
        }
        let mut outwards = self.enclosing.iter_mut().enumerate().rev();
        let found = outwards.find_map(|(depth, outer)| Some((depth, outer.frame.refer_to(name, meter)?)));
        let Some((owner, register)) = found else { return Ok(None) };
        self.enclosing[owner].frame.share(register);
        let line = self.current.frame.first_line;
        let mut origin = Capture::Register(register);
        for between in &mut self.enclosing[owner + 1..] {
            origin = Capture::Upvalue(between.frame.capture(origin, name, line)?);
        }
        Ok(Some(Place::Upvalue(self.current.frame.capture(origin, name, line)?)))
    }
}

impl<'a> Builder<'a> {
    fn new(unit: &'a Unit<'a>, first_line: u32) -> Builder<'a> {
        Builder {
            unit,
            code: Code::new(unit.target, unit.meter),
            frame: Frame::new(first_line),
            functions: Vec::new(),
            operands: Vec::new(),
            shortcuts: Vec::new(),
            constructors: Vec::new(),
            controls: Vec::new(),
            scopes: Vec::new(),
            announced: Vec::new(),
            targets: Vec::new(),
        }
    }

    fn is_chunk(&self) -> bool {
        self.unit.target == Target::Chunk
    }

    fn pop(&mut self) -> Operand {
        take_top(&mut self.operands)
    }

    fn map_top(&mut self, change: impl FnOnce(&mut Self, Operand) -> Result<Operand>) -> Result {
        let top = self.pop();
        let changed = change(self, top)?;
        self.operands.push(changed);
        Ok(())
    }

    /// Declares the announced variables in new registers.
    fn allocate_announced(&mut self) -> Result {
        let count = self.announced.len();
        self.frame.declare(self.announced.drain(..), self.code.len())?;
        self.frame.allocate(count).map(drop)
    }

    fn finish(self, finished: &mut Finished) -> std::result::Result<Function, Fault> {
        debug_assert!(self.operands.is_empty() && self.controls.is_empty(), "all statements have ended");
        let Builder { unit, mut code, mut frame, functions, .. } = self;
        code.emit(Op::Return { a: 0, count: Count::exactly(0) });
        frame.end_variables(0, code.len());
        unit.meter.check()?;
        if unit.target == Target::Chunk {
            finished.listings.push(Listing {
                first_line: frame.first_line,
                last_line: if frame.first_line == 0 { 0 } else { code.line },
                uses_varargs: frame.uses_varargs,
                notes: code.notes,
            });
        }
        let function = Function {
            code: code.ops.into(),
            lines: code.lines.into(),
            constants: code.constants.into(),
            functions: functions.into(),
            captures: frame.captures.into(),
            capture_names: frame.capture_names.into(),
            locals: frame.locals.into(),
            parameters: frame.parameters as u8,
            has_varargs: frame.has_varargs,
            has_arg: frame.uses_arg && !frame.uses_varargs,
            is_captured: frame.shares_variables,
            registers: frame.peak,
            source: unit.name,
            text: unit.text.clone(),
            ordinal: finished.count,
        };
        finished.count += 1;
        unit.meter.take(function.own_bytes());
        Ok(function)
    }
}

/// Whether a value is a library or one of its functions. These cannot change.
fn is_library(value: Value) -> bool {
    matches!(value, Value::Table(_) | Value::Native(_))
}

fn top<T>(stack: &mut [T]) -> &mut T {
    stack.last_mut().expect("the grammar's events are balanced")
}

fn take_top<T>(stack: &mut Vec<T>) -> T {
    stack.pop().expect("the grammar's events are balanced")
}
