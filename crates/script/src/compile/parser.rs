//! The grammar of Lua 5.1.

use std::sync::Arc;

use super::bytecode::{FLUSH, Listing};
use super::code::{Binary, Block, Code, Expression, Kind, NONE, Unary};
use super::lexer::{Lexer, Token, Word};
use super::{Failure, Pool, short_name};
use crate::machine::meter::Meter;
use crate::machine::op::{Arithmetic, Capture, Count, Function, Op, size_byte};
use crate::value::{StringId, TableId, Value};

/// Nested blocks, functions and expressions.
const MAX_DEPTH: usize = 197;
const MAX_VARIABLES: usize = 200;
const MAX_UPVALUES: usize = 60;

type Result<T = ()> = std::result::Result<T, Failure>;

struct Parser<'a, 'p> {
    lexer: Lexer<'a>,
    pool: &'a mut Pool<'p>,
    meter: &'a Meter,
    token: Token,
    /// The line of `token`.
    line: u32,
    /// The token after it, if it was read already, with its line.
    ahead: Option<(Token, u32)>,
    /// The function that is being compiled, last, and those around it.
    functions: Vec<Code<'a>>,
    depth: usize,
    source: StringId,
    text: Option<Arc<[u8]>>,
    /// Number of functions that have ended.
    finished: usize,
    /// Their listings, if the code becomes a binary chunk.
    listings: Option<&'a mut Vec<Listing>>,
    /// Whether instructions get the same lines as in Lua 5.1, also in expressions that span lines.
    has_exact_lines: bool,
}

pub(super) fn parse(
    source: &[u8],
    name: &[u8],
    pool: &mut Pool,
    meter: &Meter,
    listings: Option<&mut Vec<Listing>>,
) -> Result<Function> {
    let has_8_6 = pool.image.version.has_8_6();
    let id = pool.intern(name);
    let mut parser = Parser {
        lexer: Lexer::new(source, short_name(name)),
        pool,
        meter,
        token: Token::End,
        line: 1,
        ahead: None,
        functions: vec![Code::new(meter, 0, listings.is_some())],
        depth: 0,
        source: id,
        text: (has_8_6 && listings.is_none()).then(|| source.into()),
        finished: 0,
        listings,
        has_exact_lines: has_8_6,
    };
    parser.code().has_varargs = true;
    parser.code().uses_varargs = true;
    parser.advance()?;
    parser.open_block(false);
    parser.block()?;
    if parser.token != Token::End {
        return Err(parser.expected("<eof>"));
    }
    parser.close_function()
}

impl<'a> Parser<'a, '_> {
    #[expect(clippy::expect_used, reason = "the list ends only with the source")]
    fn code(&mut self) -> &mut Code<'a> {
        self.functions.last_mut().expect("a function is being compiled")
    }

    // Tokens

    fn advance(&mut self) -> Result {
        let passed = if self.has_exact_lines { self.lexer.line } else { self.line };
        self.code().line = passed;
        (self.token, self.line) = match self.ahead.take() {
            Some(ahead) => ahead,
            None => {
                let token = self.lexer.next(self.pool, self.meter)?;
                (token, self.lexer.line)
            }
        };
        Ok(())
    }

    fn is_byte(&self, byte: u8) -> bool {
        self.token == Token::Byte(byte)
    }

    fn is_word(&self, word: Word) -> bool {
        self.token == Token::Word(word)
    }

    fn accept_byte(&mut self, byte: u8) -> Result<bool> {
        let found = self.is_byte(byte);
        if found {
            self.advance()?;
        }
        Ok(found)
    }

    fn accept_word(&mut self, word: Word) -> Result<bool> {
        let found = self.is_word(word);
        if found {
            self.advance()?;
        }
        Ok(found)
    }

    fn expect_byte(&mut self, byte: u8) -> Result {
        if self.accept_byte(byte)? { Ok(()) } else { Err(self.expected(&char::from(byte).to_string())) }
    }

    fn expect_word(&mut self, word: Word) -> Result {
        if self.accept_word(word)? { Ok(()) } else { Err(self.expected(word.text())) }
    }

    /// Expects the end of something that began on an earlier line.
    fn expect_end(&mut self, end: Token, begin: &str, line: u32) -> Result {
        if self.token == end {
            return self.advance();
        }
        let end = String::from_utf8_lossy(&self.lexer.show(end)).into_owned();
        if line == self.line {
            return Err(self.expected(&end));
        }
        Err(self.error(&format!("'{end}' expected (to close '{begin}' at line {line})")))
    }

    fn expect_name(&mut self) -> Result<StringId> {
        let Token::Name(name) = self.token else { return Err(self.expected("<name>")) };
        self.advance()?;
        Ok(name)
    }

    fn error(&self, message: &str) -> Failure {
        // C takes a zero byte for no token.
        let near = (self.token != Token::Byte(0)).then(|| self.lexer.show(self.token));
        self.lexer.error(message, near.as_deref())
    }

    fn expected(&self, what: &str) -> Failure {
        self.error(&format!("'{what}' expected"))
    }

    /// More of something than a function may have.
    fn too_many(&mut self, limit: usize, what: &str) -> Failure {
        let place = match self.code().first_line {
            0 => "main function".to_owned(),
            line => format!("function at line {line}"),
        };
        self.lexer.error(&format!("{place} has more than {limit} {what}"), None)
    }

    /// Gives an error of the code generator its place.
    fn place<T>(&self, result: std::result::Result<T, &'static str>) -> Result<T> {
        result.map_err(|message| self.lexer.error(message, None))
    }

    fn enter(&mut self) -> Result {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(self.lexer.error("chunk has too many syntax levels", None));
        }
        Ok(())
    }

    // Functions, blocks and variables

    fn close_function(&mut self) -> Result<Function> {
        self.code().emit(Op::Return { a: 0, count: Count::exactly(0) });
        self.close_block();
        let Some(mut code) = self.functions.pop() else { unreachable!("a function is being compiled") };
        self.meter.check()?;
        let Code { first_line, line, uses_varargs, .. } = code;
        if self.has_exact_lines
            && let Some(outer) = self.functions.last_mut()
        {
            outer.line = line;
        }
        if let (Some(listings), Some(listing)) = (&mut self.listings, code.listing.take()) {
            let last_line = if self.functions.is_empty() { 0 } else { line };
            listings.push(Listing { first_line, last_line, uses_varargs, ..listing });
        }
        self.finished += 1;
        Ok(code.finish(self.source, self.text.clone(), self.finished - 1))
    }

    fn open_block(&mut self, is_loop: bool) {
        let code = self.code();
        let variables = code.variables.len();
        code.blocks.push(Block { variables, breaks: is_loop.then_some(NONE), is_captured: false });
    }

    fn close_block(&mut self) {
        let code = self.code();
        let Some(block) = code.blocks.pop() else { unreachable!("a block is open") };
        code.end_variables(block.variables);
        if block.is_captured && !code.blocks.is_empty() {
            code.emit(Op::Close { a: block.variables as u8 });
        }
        code.free = code.variables.len();
        code.patch_here(block.breaks.unwrap_or(NONE));
    }

    fn declare(&mut self, names: &[StringId]) -> Result {
        for &name in names {
            if self.code().variables.len() >= MAX_VARIABLES {
                return Err(self.too_many(MAX_VARIABLES, "local variables"));
            }
            self.code().begin_variable(name);
        }
        Ok(())
    }

    fn variable(&mut self, name: StringId) -> Result<Expression> {
        let innermost = self.functions.len() - 1;
        let found = (0..=innermost)
            .rev()
            .find_map(|level| self.functions[level].find_variable(name).map(|register| (level, register)));
        let Some((level, register)) = found else {
            self.code().mention(name);
            return Ok(Expression::new(Kind::Global(name)));
        };
        self.functions[level].use_variable(register);
        if level == innermost {
            return Ok(Expression::new(Kind::Local(register)));
        }
        let owner = &mut self.functions[level];
        owner.is_captured = true;
        if let Some(block) =
            owner.blocks.iter_mut().rev().find(|block| block.variables <= usize::from(register))
        {
            block.is_captured = true;
        }
        let mut capture = Capture::Register(register);
        for level in level + 1..=innermost {
            let code = &mut self.functions[level];
            let known = code.captures.iter().position(|&other| other == capture);
            let place = match known {
                Some(place) => place,
                None => {
                    if code.captures.len() >= MAX_UPVALUES {
                        return Err(self.too_many(MAX_UPVALUES, "upvalues"));
                    }
                    code.captures.push(capture);
                    code.capture_names.push(name);
                    code.captures.len() - 1
                }
            };
            capture = Capture::Upvalue(place as u8);
        }
        let Capture::Upvalue(upvalue) = capture else { unreachable!("it is captured at least once") };
        Ok(Expression::new(Kind::Upvalue(upvalue)))
    }

    /// Libraries cannot be changed, so the compiler looks them and their functions up.
    fn look_up(&self, expression: &mut Expression) {
        let value = match expression.kind {
            Kind::Global(name) => self.pool.image.field_of(self.pool.globals, name),
            _ => return,
        };
        if matches!(value, Value::Table(_) | Value::Native(_)) {
            *expression = Expression::constant(value);
        }
    }

    /// Whether the token before may end a target of an assignment.
    fn may_assign(&self) -> bool {
        self.is_byte(b'=') || self.is_byte(b',')
    }

    fn block(&mut self) -> Result {
        self.enter()?;
        loop {
            if matches!(self.token, Token::End)
                || matches!(self.token, Token::Word(Word::Else | Word::Elseif | Word::End | Word::Until))
            {
                break;
            }
            let is_last = self.statement()?;
            self.accept_byte(b';')?;
            let code = self.code();
            code.free = code.variables.len();
            if is_last {
                break;
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn inner_block(&mut self) -> Result {
        self.open_block(false);
        self.block()?;
        self.close_block();
        Ok(())
    }

    // Statements

    /// Returns whether it ends the block.
    fn statement(&mut self) -> Result<bool> {
        let line = self.line;
        let Token::Word(word) = self.token else {
            self.expression_statement()?;
            return Ok(false);
        };
        match word {
            Word::If => self.if_statement(line)?,
            Word::While => self.while_statement(line)?,
            Word::Do => {
                self.advance()?;
                self.inner_block()?;
                self.expect_end(Token::Word(Word::End), "do", line)?;
            }
            Word::For => self.for_statement(line)?,
            Word::Repeat => self.repeat_statement(line)?,
            Word::Function => self.function_statement(line)?,
            Word::Local => {
                self.advance()?;
                if self.accept_word(Word::Function)? {
                    self.local_function()?;
                } else {
                    self.local_statement()?;
                }
            }
            Word::Return => {
                self.return_statement()?;
                return Ok(true);
            }
            Word::Break => {
                self.advance()?;
                self.break_statement()?;
                return Ok(true);
            }
            _ => self.expression_statement()?,
        }
        Ok(false)
    }

    /// Reads a condition and `then` or `do`. Returns the jumps for the case that it is false.
    fn condition(&mut self, end: Word) -> Result<u32> {
        let condition = self.expression()?;
        let jumps = self.code().condition(condition);
        let jumps = self.place(jumps)?;
        self.expect_word(end)?;
        Ok(jumps)
    }

    fn if_statement(&mut self, line: u32) -> Result {
        let mut done = NONE;
        loop {
            // `if` or `elseif`
            self.advance()?;
            let otherwise = self.condition(Word::Then)?;
            self.inner_block()?;
            let is_elseif = self.is_word(Word::Elseif);
            if is_elseif || self.is_word(Word::Else) {
                let code = self.code();
                let jump = code.jump();
                code.join(&mut done, jump);
            }
            self.code().patch_here(otherwise);
            if !is_elseif {
                break;
            }
        }
        if self.accept_word(Word::Else)? {
            self.inner_block()?;
        }
        self.expect_end(Token::Word(Word::End), "if", line)?;
        self.code().patch_here(done);
        Ok(())
    }

    fn while_statement(&mut self, line: u32) -> Result {
        self.advance()?;
        let start = self.code().label();
        let done = self.condition(Word::Do)?;
        self.open_block(true);
        self.inner_block()?;
        self.code().jump_to(start);
        self.expect_end(Token::Word(Word::End), "while", line)?;
        self.close_block();
        self.code().patch_here(done);
        Ok(())
    }

    fn repeat_statement(&mut self, line: u32) -> Result {
        self.advance()?;
        let start = self.code().label();
        self.open_block(true);
        self.open_block(false);
        self.block()?;
        self.expect_end(Token::Word(Word::Until), "repeat", line)?;
        // The condition sees the variables of the block.
        let condition = self.expression()?;
        let again = self.code().condition(condition);
        let again = self.place(again)?;
        let captures = self.code().blocks.last().is_some_and(|block| block.is_captured);
        if captures && self.listings.is_some() {
            self.break_statement()?;
            self.code().patch_here(again);
            self.close_block();
            self.code().jump_to(start);
        } else if captures {
            // Both ways out of the block close its variables.
            let over = {
                let code = self.code();
                let variables = code.blocks.last().map_or(0, |block| block.variables);
                let over = code.jump();
                code.patch_here(again);
                code.emit(Op::Close { a: variables as u8 });
                code.jump_to(start);
                over
            };
            self.code().patch_here(over);
            self.close_block();
        } else {
            self.close_block();
            self.code().patch(again, start);
        }
        self.close_block();
        Ok(())
    }

    fn break_statement(&mut self) -> Result {
        let code = self.code();
        let Some(place) = code.blocks.iter().rposition(|block| block.breaks.is_some()) else {
            return Err(self.error("no loop to break"));
        };
        let captures = code.blocks[place..].iter().any(|block| block.is_captured);
        if captures {
            let variables = code.blocks[place].variables as u8;
            code.emit(Op::Close { a: variables });
        }
        let jump = code.jump();
        let mut breaks = code.blocks[place].breaks.unwrap_or(NONE);
        code.join(&mut breaks, jump);
        code.blocks[place].breaks = Some(breaks);
        Ok(())
    }

    fn for_statement(&mut self, line: u32) -> Result {
        self.advance()?;
        self.open_block(true);
        let first = self.expect_name()?;
        match self.token {
            Token::Byte(b'=') => self.numeric_for(first, line)?,
            Token::Byte(b',') | Token::Word(Word::In) => self.generic_for(first)?,
            _ => return Err(self.error("'=' or 'in' expected")),
        }
        self.expect_end(Token::Word(Word::End), "for", line)?;
        self.close_block();
        Ok(())
    }

    fn numeric_for(&mut self, name: StringId, line: u32) -> Result {
        self.advance()?;
        let base = self.code().free as u8;
        self.value_in_next_register()?;
        self.expect_byte(b',')?;
        self.value_in_next_register()?;
        if self.accept_byte(b',')? {
            self.value_in_next_register()?;
        } else {
            let mut one = Expression::constant(Value::Number(1.0));
            let result = self.code().load_next(&mut one);
            self.place(result)?;
        }
        let hidden = ["(for index)", "(for limit)", "(for step)"];
        let hidden = hidden.map(|name| self.pool.intern(name.as_bytes()));
        self.declare(&hidden)?;
        self.expect_word(Word::Do)?;
        let prepare = self.code().emit(Op::ForPrepare { a: base, to: NONE });
        self.loop_body(&[name])?;
        let code = self.code();
        code.patch_here(prepare);
        code.emit(Op::ForLoop { a: base, to: prepare + 1 });
        code.set_line(line);
        Ok(())
    }

    fn generic_for(&mut self, first: StringId) -> Result {
        let mut names = vec![first];
        while self.accept_byte(b',')? {
            names.push(self.expect_name()?);
        }
        self.expect_word(Word::In)?;
        let list_line = self.line;
        let base = self.code().free as u8;
        let (count, last) = self.expression_list()?;
        self.adjust(3, count, last)?;
        // Room for a call of the iterator.
        let room = self.code().reserve(3);
        self.place(room)?;
        self.code().free -= 3;
        let hidden = ["(for generator)", "(for state)", "(for control)"];
        let hidden = hidden.map(|name| self.pool.intern(name.as_bytes()));
        self.declare(&hidden)?;
        self.expect_word(Word::Do)?;
        let entry = self.code().jump();
        let start = self.code().label();
        self.loop_body(&names)?;
        let code = self.code();
        code.patch_here(entry);
        code.emit(Op::ForEach { a: base, count: names.len() as u8, to: start });
        code.set_line(list_line);
        Ok(())
    }

    fn loop_body(&mut self, names: &[StringId]) -> Result {
        self.open_block(false);
        self.declare(names)?;
        let reserved = self.code().reserve(names.len());
        self.place(reserved)?;
        if self.listings.is_some() {
            self.inner_block()?;
        } else {
            self.block()?;
        }
        self.close_block();
        Ok(())
    }

    fn value_in_next_register(&mut self) -> Result {
        let mut value = self.expression()?;
        let result = self.code().load_next(&mut value);
        self.place(result)?;
        Ok(())
    }

    fn function_statement(&mut self, line: u32) -> Result {
        self.advance()?;
        let name = self.expect_name()?;
        let mut variable = self.variable(name)?;
        let mut is_method = false;
        while self.is_byte(b'.') || self.is_byte(b':') {
            is_method = self.is_byte(b':');
            self.field(&mut variable)?;
            if is_method {
                break;
            }
        }
        let mut body = self.body(is_method, line)?;
        self.store(&variable, &mut body)?;
        // An error when it is stored belongs to the line of the definition.
        self.code().set_line(line);
        Ok(())
    }

    fn local_function(&mut self) -> Result {
        let name = self.expect_name()?;
        let register = self.code().free as u8;
        self.declare(&[name])?;
        let reserved = self.code().reserve(1);
        self.place(reserved)?;
        let line = self.line;
        let mut body = self.body(false, line)?;
        self.code().load_into(&mut body, register);
        self.code().restart_variable();
        Ok(())
    }

    fn local_statement(&mut self) -> Result {
        let mut names = Vec::new();
        loop {
            names.push(self.expect_name()?);
            if names.len() > MAX_VARIABLES {
                return Err(self.too_many(MAX_VARIABLES, "local variables"));
            }
            if !self.accept_byte(b',')? {
                break;
            }
        }
        if self.accept_byte(b'=')? {
            let (count, last) = self.expression_list()?;
            self.adjust(names.len(), count, last)?;
        } else {
            self.adjust(names.len(), 0, None)?;
        }
        self.declare(&names)
    }

    fn return_statement(&mut self) -> Result {
        self.advance()?;
        let is_empty = matches!(self.token, Token::End | Token::Byte(b';'))
            || matches!(self.token, Token::Word(Word::Else | Word::Elseif | Word::End | Word::Until));
        if is_empty {
            self.code().emit(Op::Return { a: 0, count: Count::exactly(0) });
            return Ok(());
        }
        let first = self.code().variables.len() as u8;
        let (count, last) = self.expression_list()?;
        let Some(mut last) = last else { unreachable!("the list has an expression") };
        let code = self.code();
        if last.is_open() {
            if let (Kind::Call(at), 1) = (last.kind, count)
                && let Op::Call { a, arguments, .. } = *code.op(at)
            {
                *code.op(at) = Op::TailCall { a, arguments };
            }
            let result = code.set_results(&last, Count::OPEN);
            code.emit(Op::Return { a: first, count: Count::OPEN });
            return self.place(result);
        }
        let result =
            if count == 1 { code.load_any(&mut last) } else { code.load_next(&mut last).map(|_| first) };
        let a = self.place(result)?;
        self.code().emit(Op::Return { a, count: Count::exactly(count) });
        Ok(())
    }

    fn expression_statement(&mut self) -> Result {
        let mut target = self.suffixed()?;
        if let Kind::Call(at) = target.kind {
            if let Op::Call { results, .. } = self.code().op(at) {
                *results = Count::exactly(0);
            }
            return Ok(());
        }
        let mut targets = Vec::new();
        loop {
            let is_variable = matches!(
                target.kind,
                Kind::Local(_) | Kind::Upvalue(_) | Kind::Global(_) | Kind::Index { .. } | Kind::Field { .. }
            );
            if !is_variable {
                return Err(match target.kind {
                    // A library that was looked up is a variable, too.
                    Kind::Constant(Value::Table(_) | Value::Native(_)) => self.expected("="),
                    _ => self.error("syntax error"),
                });
            }
            if let Kind::Local(register) = target.kind {
                self.keep_operands(&mut targets, register)?;
            }
            targets.push(target);
            if targets.len() > MAX_DEPTH {
                return Err(self.too_many(MAX_DEPTH, "variables in assignment"));
            }
            if !self.accept_byte(b',')? {
                break;
            }
            target = self.suffixed()?;
        }
        self.expect_byte(b'=')?;
        let (count, last) = self.expression_list()?;
        let mut rest = targets.as_slice();
        if count == targets.len()
            && let Some(mut last) = last
            && let Some((target, others)) = targets.split_last()
        {
            // The last value needs no register of its own.
            if last.is_open() {
                self.code().discharge(&mut last);
            }
            self.store(target, &mut last)?;
            rest = others;
        } else {
            self.adjust(targets.len(), count, last)?;
        }
        for target in rest.iter().rev() {
            let register = (self.code().free - 1) as u8;
            let mut value = Expression::new(Kind::Register(register));
            self.store(target, &mut value)?;
        }
        Ok(())
    }

    /// In `t[i], i = …` the variable `i` changes before `t[i]` is stored, so its old value is copied first.
    fn keep_operands(&mut self, targets: &mut [Expression], register: u8) -> Result {
        let copy = self.code().free as u8;
        let mut conflicts = false;
        for target in targets {
            match &mut target.kind {
                Kind::Index { table, key } => {
                    for operand in [table, key] {
                        if *operand == register {
                            *operand = copy;
                            conflicts = true;
                        }
                    }
                }
                Kind::Field { table, .. } if *table == register => {
                    *table = copy;
                    conflicts = true;
                }
                _ => {}
            }
        }
        if conflicts {
            self.code().emit(Op::Move { a: copy, b: register });
            let reserved = self.code().reserve(1);
            self.place(reserved)?;
        }
        Ok(())
    }

    fn store(&mut self, target: &Expression, value: &mut Expression) -> Result {
        let stored = self.code().store(target, value);
        self.place(stored)
    }

    // Expressions

    /// Reads expressions. All but the last one are in registers.
    fn expression_list(&mut self) -> Result<(usize, Option<Expression>)> {
        let mut count = 1;
        let mut last = self.expression()?;
        while self.accept_byte(b',')? {
            let result = self.code().load_next(&mut last);
            self.place(result)?;
            last = self.expression()?;
            count += 1;
        }
        Ok((count, Some(last)))
    }

    /// Makes `count` values into `wanted` values in the next registers.
    fn adjust(&mut self, wanted: usize, count: usize, last: Option<Expression>) -> Result {
        let missing = wanted as isize - count as isize;
        if let Some(mut last) = last {
            if last.is_open() {
                let results = usize::try_from(missing + 1).unwrap_or(0);
                let code = self.code();
                // One register is already reserved for the results.
                let result = code
                    .set_results(&last, Count::exactly(results))
                    .and_then(|()| code.reserve(results.saturating_sub(1)));
                self.place(result)?;
                self.settle(wanted, count);
                return Ok(());
            }
            let result = self.code().load_next(&mut last);
            self.place(result)?;
        }
        if missing > 0 {
            let code = self.code();
            let a = code.free as u8;
            let result = code.reserve(missing as usize);
            if result.is_ok() {
                code.emit_nil(a, missing as u8);
            }
            self.place(result)?;
        }
        self.settle(wanted, count);
        Ok(())
    }

    /// Gives up the registers of values that nobody wants.
    fn settle(&mut self, wanted: usize, count: usize) {
        if count > wanted {
            let code = self.code();
            code.free -= count - wanted;
        }
    }

    pub(super) fn expression(&mut self) -> Result<Expression> {
        self.subexpression(0)
    }

    /// Reads an expression whose operators bind stronger than `limit`.
    fn subexpression(&mut self, limit: u8) -> Result<Expression> {
        self.enter()?;
        let unary = match self.token {
            Token::Word(Word::Not) => Some(Unary::Not),
            Token::Byte(b'-') => Some(Unary::Negate),
            Token::Byte(b'#') => Some(Unary::Length),
            _ => None,
        };
        let mut left = if let Some(operator) = unary {
            let line = self.line;
            self.advance()?;
            let mut operand = self.subexpression(UNARY_POWER)?;
            let line = self.operation_line(line);
            let result = self.code().unary(operator, &mut operand, line);
            self.place(result)?;
            operand
        } else {
            self.simple()?
        };
        while let Some((operator, to_left, to_right)) = binary_operator(self.token)
            && to_left > limit
        {
            let line = self.line;
            self.advance()?;
            let result = self.code().left(operator, &mut left);
            self.place(result)?;
            let right = self.subexpression(to_right)?;
            let line = self.operation_line(line);
            let result = self.code().binary(operator, &mut left, right, line);
            self.place(result)?;
        }
        self.depth -= 1;
        Ok(left)
    }

    /// The line of an operation whose last operand was just read.
    fn operation_line(&mut self, operator_line: u32) -> u32 {
        if self.has_exact_lines { self.code().line } else { operator_line }
    }

    fn simple(&mut self) -> Result<Expression> {
        let expression = match self.token {
            Token::Number(number) => Expression::constant(Value::Number(number)),
            Token::Text(text) => {
                self.code().mention(text);
                Expression::constant(Value::String(text))
            }
            Token::Word(Word::Nil) => Expression::constant(Value::Nil),
            Token::Word(Word::True) => Expression::constant(Value::Bool(true)),
            Token::Word(Word::False) => Expression::constant(Value::Bool(false)),
            Token::Word(Word::Dots) => {
                if !self.code().has_varargs {
                    return Err(self.error("cannot use '...' outside a vararg function"));
                }
                self.code().uses_varargs = true;
                let at = self.code().emit(Op::Varargs { a: 0, count: Count::exactly(1) });
                Expression::new(Kind::Varargs(at))
            }
            Token::Byte(b'{') => return self.table(),
            Token::Word(Word::Function) => {
                let line = self.line;
                self.advance()?;
                return self.body(false, if self.listings.is_some() { self.line } else { line });
            }
            _ => return self.suffixed(),
        };
        self.advance()?;
        Ok(expression)
    }

    fn primary(&mut self) -> Result<Expression> {
        match self.token {
            Token::Name(name) => {
                self.advance()?;
                let mut variable = self.variable(name)?;
                if !self.may_assign() {
                    self.look_up(&mut variable);
                }
                Ok(variable)
            }
            Token::Byte(b'(') => {
                let line = self.line;
                self.advance()?;
                let mut inner = self.expression()?;
                self.expect_end(Token::Byte(b')'), "(", line)?;
                self.code().discharge(&mut inner);
                Ok(inner)
            }
            _ => Err(self.error("unexpected symbol")),
        }
    }

    /// An expression with indexes and calls after it.
    fn suffixed(&mut self) -> Result<Expression> {
        let mut expression = self.primary()?;
        loop {
            match self.token {
                Token::Byte(b'.') => {
                    if let Kind::Constant(Value::Table(table)) = expression.kind {
                        self.advance()?;
                        self.library_field(&mut expression, table)?;
                    } else {
                        self.field(&mut expression)?;
                    }
                }
                Token::Byte(b'[') => {
                    self.in_register(&mut expression)?;
                    self.advance()?;
                    let key = self.key()?;
                    let result = self.code().index(&mut expression, key);
                    self.place(result)?;
                }
                Token::Byte(b':') => {
                    self.advance()?;
                    let name = self.expect_name()?;
                    let result = self.code().method(&mut expression, name);
                    self.place(result)?;
                    self.call(&mut expression)?;
                }
                Token::Byte(b'(' | b'{') | Token::Text(_) => {
                    let result = self.code().load_next(&mut expression);
                    self.place(result)?;
                    self.call(&mut expression)?;
                }
                _ => return Ok(expression),
            }
        }
    }

    /// An index and its closing bracket.
    fn key(&mut self) -> Result<Expression> {
        let mut key = self.expression()?;
        self.code().discharge(&mut key);
        if self.listings.is_some() {
            let result = self.code().load_or_leave_pending(&mut key);
            self.place(result)?;
        }
        self.expect_byte(b']')?;
        Ok(key)
    }

    fn in_register(&mut self, expression: &mut Expression) -> Result {
        let result = self.code().load_any(expression);
        self.place(result).map(drop)
    }

    /// `.name` or `:name` after `expression`.
    fn field(&mut self, expression: &mut Expression) -> Result {
        self.in_register(expression)?;
        self.advance()?;
        let name = self.expect_name()?;
        let result = self.code().index(expression, Expression::constant(Value::String(name)));
        self.place(result)
    }

    /// `name` after the constant table of a library and a dot.
    fn library_field(&mut self, expression: &mut Expression, library: TableId) -> Result {
        let name = self.expect_name()?;
        let value = self.pool.image.field(library, name);
        if matches!(value, Value::Table(_) | Value::Native(_)) && !self.may_assign() {
            *expression = Expression::constant(value);
            return Ok(());
        }
        self.in_register(expression)?;
        let result = self.code().index(expression, Expression::constant(Value::String(name)));
        self.place(result)
    }

    /// The arguments of a call. The function is in a register, and the object of a method call in the next one.
    fn call(&mut self, function: &mut Expression) -> Result {
        let line = self.line;
        let Kind::Register(a) = function.kind else { unreachable!("the function is in a register") };
        let last = match self.token {
            Token::Byte(b'(') => {
                if line != self.code().line {
                    return Err(self.error("ambiguous syntax (function call x new statement)"));
                }
                self.advance()?;
                let last = if self.is_byte(b')') { None } else { self.expression_list()?.1 };
                self.expect_end(Token::Byte(b')'), "(", line)?;
                last
            }
            Token::Byte(b'{') => Some(self.table()?),
            Token::Text(text) => {
                self.advance()?;
                Some(Expression::constant(Value::String(text)))
            }
            _ => return Err(self.error("function arguments expected")),
        };
        let code = self.code();
        let result = match last {
            Some(last) if last.is_open() => code.set_results(&last, Count::OPEN).map(|()| Count::OPEN),
            Some(mut last) => {
                code.load_next(&mut last).map(|_| Count::exactly(code.free - usize::from(a) - 1))
            }
            None => Ok(Count::exactly(code.free - usize::from(a) - 1)),
        };
        let arguments = self.place(result)?;
        let code = self.code();
        let at = code.emit(Op::Call { a, arguments, results: Count::exactly(1) });
        code.set_line(line);
        // The call leaves one result in the place of the function.
        code.free = usize::from(a) + 1;
        *function = Expression::new(Kind::Call(at));
        Ok(())
    }

    fn table(&mut self) -> Result<Expression> {
        let line = self.line;
        let at = self.code().emit(Op::NewTable { a: 0, array: 0, hash: 0 });
        let mut table = Expression::new(Kind::Pending(at));
        let result = self.code().load_next(&mut table);
        let register = self.place(result)?;
        let (mut items, mut fields, mut collected) = (0, 0, 0);
        let mut last = None;
        self.expect_byte(b'{')?;
        while !self.is_byte(b'}') {
            // The item before this one is not the last, so it has one value.
            if let Some(mut item) = last.take() {
                let result = self.code().load_next(&mut item);
                self.place(result)?;
                if collected == FLUSH {
                    self.flush(register, items - collected, Count::exactly(collected));
                    collected = 0;
                }
            }
            let has_name = matches!(self.token, Token::Name(_)) && {
                if self.ahead.is_none() {
                    let token = self.lexer.next(self.pool, self.meter)?;
                    self.ahead = Some((token, self.lexer.line));
                }
                matches!(self.ahead, Some((Token::Byte(b'='), _)))
            };
            if has_name || self.is_byte(b'[') {
                self.record(register)?;
                fields += 1;
            } else {
                last = Some(self.expression()?);
                items += 1;
                collected += 1;
            }
            if !self.accept_byte(b',')? && !self.accept_byte(b';')? {
                break;
            }
        }
        self.expect_end(Token::Byte(b'}'), "{", line)?;
        match last {
            Some(item) if item.is_open() => {
                let result = self.code().set_results(&item, Count::OPEN);
                self.place(result)?;
                self.flush(register, items - collected, Count::OPEN);
                // How many there are is not known, so they do not count for the size.
                items -= 1;
            }
            Some(mut item) => {
                let result = self.code().load_next(&mut item);
                self.place(result)?;
                self.flush(register, items - collected, Count::exactly(collected));
            }
            None if collected > 0 => {
                self.flush(register, items - collected, Count::exactly(collected));
            }
            None => {}
        }
        if let Op::NewTable { array, hash, .. } = self.code().op(at) {
            (*array, *hash) = (size_byte(items), size_byte(fields));
        }
        Ok(table)
    }

    /// Stores the collected items of a constructor after the first `offset` ones.
    fn flush(&mut self, table: u8, offset: usize, count: Count) {
        let code = self.code();
        code.emit(Op::SetList { a: table, count, offset: offset as u32 });
        code.free = usize::from(table) + 1;
    }

    /// `name = value` or `[key] = value` in a constructor.
    fn record(&mut self, table: u8) -> Result {
        let free = self.code().free;
        let key = if self.accept_byte(b'[')? {
            self.key()?
        } else {
            Expression::constant(Value::String(self.expect_name()?))
        };
        self.expect_byte(b'=')?;
        let mut field = Expression::new(Kind::Register(table));
        let result = self.code().index(&mut field, key);
        self.place(result)?;
        let mut value = self.expression()?;
        self.store(&field, &mut value)?;
        self.code().free = free;
        Ok(())
    }

    /// The parameters and the body of a function.
    fn body(&mut self, is_method: bool, line: u32) -> Result<Expression> {
        let meter = self.meter;
        self.functions.push(Code::new(meter, line, self.listings.is_some()));
        self.code().line = self.line;
        self.open_block(false);
        self.expect_byte(b'(')?;
        let mut names = Vec::new();
        if is_method {
            names.push(self.pool.intern(b"self"));
        }
        if !self.is_byte(b')') {
            loop {
                if self.accept_word(Word::Dots)? {
                    self.code().has_varargs = true;
                    break;
                }
                let Token::Name(name) = self.token else {
                    return Err(self.error("<name> or '...' expected"));
                };
                self.advance()?;
                names.push(name);
                if !self.accept_byte(b',')? {
                    break;
                }
            }
        }
        self.code().parameters = names.len();
        if self.code().has_varargs {
            // Lua 5.0 had a table of the other arguments instead of `...`, and 5.1 still makes it.
            names.push(self.pool.intern(b"arg"));
        }
        self.declare(&names)?;
        let reserved = self.code().reserve(names.len());
        self.place(reserved)?;
        self.expect_byte(b')')?;
        self.block()?;
        self.expect_end(Token::Word(Word::End), "function", line)?;
        let function = self.close_function()?;
        let code = self.code();
        code.functions.push(function);
        let at = code.emit(Op::Closure { a: 0, function: (code.functions.len() - 1) as u32 });
        Ok(Expression::new(Kind::Pending(at)))
    }
}

const UNARY_POWER: u8 = 8;

/// A binary operator, and how strongly it binds to the left and to the right.
fn binary_operator(token: Token) -> Option<(Binary, u8, u8)> {
    Some(match token {
        Token::Byte(b'+') => (Binary::Arithmetic(Arithmetic::Add), 6, 6),
        Token::Byte(b'-') => (Binary::Arithmetic(Arithmetic::Subtract), 6, 6),
        Token::Byte(b'*') => (Binary::Arithmetic(Arithmetic::Multiply), 7, 7),
        Token::Byte(b'/') => (Binary::Arithmetic(Arithmetic::Divide), 7, 7),
        Token::Byte(b'%') => (Binary::Arithmetic(Arithmetic::Modulo), 7, 7),
        Token::Byte(b'^') => (Binary::Arithmetic(Arithmetic::Power), 10, 9),
        Token::Word(Word::Concat) => (Binary::Concat, 5, 4),
        Token::Word(Word::Equal) => (Binary::Equal, 3, 3),
        Token::Word(Word::NotEqual) => (Binary::NotEqual, 3, 3),
        Token::Byte(b'<') => (Binary::Less, 3, 3),
        Token::Word(Word::LessEqual) => (Binary::LessEqual, 3, 3),
        Token::Byte(b'>') => (Binary::Greater, 3, 3),
        Token::Word(Word::GreaterEqual) => (Binary::GreaterEqual, 3, 3),
        Token::Word(Word::And) => (Binary::And, 2, 2),
        Token::Word(Word::Or) => (Binary::Or, 1, 1),
        _ => return None,
    })
}
