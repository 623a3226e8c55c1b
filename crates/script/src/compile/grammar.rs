//! The grammar of Lua 5.1 as a table: a rule and the next token select a list of steps.
//!
//! Whether an event comes before or after a token is frozen, because that decides the line of its instructions and errors.

use super::Failure;
use super::error::SyntaxError;
use super::event::{Binary, Consumer, Event, ForKind, Unary};
use super::lexer::Token::{self, Byte, Word};
use super::lexer::Word::{
    And, Break, Concat, Do, Dots, Else, Elseif, End, Equal, False, For, Function, GreaterEqual, If, In,
    LessEqual, Local, Nil, Not, NotEqual, Or, Repeat, Return, Then, True, Until, While,
};
use super::parser::Parser;
use super::parser::Step::{self, Close, Consume, Emit, Expect, Parse, RestoreLine};
use crate::machine::op::Arithmetic;
use crate::value::Value;

/// What may come next in a source.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rule {
    Block,
    /// A block with variables of its own.
    Scope,
    Statements,
    /// An optional semicolon. Nothing may follow `return` or `break` in their block.
    AfterStatement {
        is_last: bool,
    },
    /// `if` or `elseif`, with a condition and a block.
    Branch,
    MoreBranches,
    /// What follows the first variable of a `for` on this line.
    ForRange(u32),
    ForStep,
    MoreForNames,
    ForBody(ForKind, u32),
    /// A parameter or a loop variable.
    Name,
    AfterLocal,
    LocalName,
    MoreLocalNames,
    ReturnValues,
    CallOrAssignment,
    MoreTargets,

    /// The fields in the name of a function that is defined on this line.
    FunctionPath(u32),
    FunctionBody {
        line: u32,
        kind: FunctionKind,
    },
    MethodParameters,
    Parameters,
    Parameter,
    MoreParameters,

    /// An expression whose operators all bind tighter than this.
    Expression(Precedence),
    MoreOperators(Precedence),
    /// A variable or an expression in parentheses, with any suffixes.
    Path,
    Suffixes,
    FieldName,
    /// An expression in brackets, or a name in a table constructor.
    Key,
    Arguments,
    /// The rest of a list after so many expressions.
    MoreValues(Consumer, u32),
    TableEntries,
    TableEntry,
    MoreTableEntries,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FunctionKind {
    Anonymous,
    Named,
    Method,
}

/// From the loosest to the tightest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Precedence {
    Any,
    Or,
    And,
    Comparison,
    Concat,
    Sum,
    Product,
    Prefix,
    Power,
}

const EXPRESSION: Step = Parse(Rule::Expression(Precedence::Any));

impl Parser<'_, '_> {
    pub(super) fn expand(&mut self, rule: Rule) -> Result<(), Failure> {
        let token = self.tokens.next;
        let line = self.tokens.next_line;
        match (rule, token) {
            (Rule::Block, _) => {
                self.nest()?;
                self.plan([Parse(Rule::Statements)]);
            }
            (Rule::Scope, _) => {
                self.plan([Emit(Event::BeginScope), Parse(Rule::Block), Emit(Event::EndScope)])
            }
            (Rule::Statements, _) if ends_block(token) => self.unnest(),
            (Rule::Statements, _) => {
                self.plan([Parse(Rule::AfterStatement { is_last: matches!(token, Word(Return | Break)) })]);
                self.plan_statement(token, line)?;
            }
            (Rule::AfterStatement { is_last }, _) => {
                if matches!(token, Byte(b';')) {
                    self.tokens.consume()?;
                }
                if is_last { self.unnest() } else { self.plan([Parse(Rule::Statements)]) }
            }

            (Rule::Branch, _) => self.plan([
                Consume,
                EXPRESSION,
                Emit(Event::Condition),
                Expect(Word(Then)),
                Parse(Rule::Scope),
                Parse(Rule::MoreBranches),
            ]),
            (Rule::MoreBranches, Word(Elseif)) => self.plan([Emit(Event::Otherwise), Parse(Rule::Branch)]),
            (Rule::MoreBranches, Word(Else)) => {
                self.plan([Emit(Event::Otherwise), Consume, Parse(Rule::Scope)])
            }
            (Rule::MoreBranches, _) => {}

            (Rule::ForRange(line), Byte(b'=')) => self.plan([
                Consume,
                EXPRESSION,
                Emit(Event::ListValue),
                Expect(Byte(b',')),
                EXPRESSION,
                Emit(Event::ListValue),
                Parse(Rule::ForStep),
                Emit(Event::ListValue),
                Parse(Rule::ForBody(ForKind::Numeric, line)),
            ]),
            (Rule::ForRange(_), Byte(b',') | Word(In)) => self.plan([Parse(Rule::MoreForNames)]),
            (Rule::ForRange(_), _) => return self.reject(SyntaxError::ExpectedLoopRange),
            (Rule::ForStep, Byte(b',')) => self.plan([Consume, EXPRESSION]),
            (Rule::ForStep, _) => self.plan([Emit(Event::Literal(Value::Number(1.0)))]),
            (Rule::MoreForNames, Byte(b',')) => self.plan([Consume, Parse(Rule::Name), Parse(rule)]),
            (Rule::MoreForNames, Word(In)) => {
                self.tokens.consume()?;
                let body = Rule::ForBody(ForKind::Iterator, self.tokens.next_line);
                self.plan([EXPRESSION, more_values(Consumer::Iterator), Parse(body)]);
            }
            (Rule::MoreForNames, _) => return self.reject(SyntaxError::Expected(Word(In))),
            (Rule::ForBody(kind, line), _) => {
                let state = state_names(kind).map(|name| self.tokens.pool.intern(name.as_bytes()));
                self.plan([
                    Emit(Event::ForState(state)),
                    Expect(Word(Do)),
                    Emit(Event::BeginForBody(kind)),
                    Parse(Rule::Block),
                    Emit(Event::EndForBody { kind, line }),
                ]);
            }
            (Rule::Name, _) => {
                let name = self.tokens.consume_name()?;
                self.plan([Emit(Event::Name(name))]);
            }

            (Rule::AfterLocal, Word(Function)) => {
                self.tokens.consume()?;
                let name = self.tokens.consume_name()?;
                let body = Rule::FunctionBody { line: self.tokens.next_line, kind: FunctionKind::Named };
                self.plan([
                    Emit(Event::BeginLocalFunction(name)),
                    Parse(body),
                    Emit(Event::EndLocalFunction),
                ]);
            }
            (Rule::AfterLocal | Rule::LocalName, _) => {
                let name = self.tokens.consume_name()?;
                self.plan([Emit(Event::LocalName(name)), Parse(Rule::MoreLocalNames)]);
            }
            (Rule::MoreLocalNames, Byte(b',')) => self.plan([Consume, Parse(Rule::LocalName)]),
            (Rule::MoreLocalNames, Byte(b'=')) => {
                self.plan([Consume, EXPRESSION, more_values(Consumer::Locals)])
            }
            (Rule::MoreLocalNames, _) => self.plan([values(Consumer::Locals, 0)]),

            (Rule::ReturnValues, _) if ends_block(token) || token == Byte(b';') => {
                self.plan([values(Consumer::Return, 0)])
            }
            (Rule::ReturnValues, _) => self.plan([EXPRESSION, more_values(Consumer::Return)]),

            (Rule::CallOrAssignment, _) if self.is_after_call => self.plan([Emit(Event::Discard)]),
            (Rule::CallOrAssignment, _) => self.plan([Emit(Event::Target), Parse(Rule::MoreTargets)]),
            (Rule::MoreTargets, Byte(b',')) => {
                self.plan([Consume, Parse(Rule::Path), Emit(Event::Target), Parse(rule)])
            }
            (Rule::MoreTargets, _) => {
                self.plan([Expect(Byte(b'=')), EXPRESSION, more_values(Consumer::Assignment)])
            }

            (Rule::FunctionPath(_), Byte(b'.')) => {
                self.plan([Emit(Event::Dot), Consume, Parse(Rule::FieldName), Parse(rule)])
            }
            (Rule::FunctionPath(line), Byte(b':')) => {
                let body = Rule::FunctionBody { line, kind: FunctionKind::Method };
                self.plan([Emit(Event::Dot), Consume, Parse(Rule::FieldName), Parse(body)]);
            }
            (Rule::FunctionPath(line), _) => {
                self.plan([Parse(Rule::FunctionBody { line, kind: FunctionKind::Named })])
            }
            (Rule::FunctionBody { line, kind }, _) => {
                let chunk_line = if kind == FunctionKind::Anonymous { self.tokens.next_line } else { line };
                self.plan([
                    Emit(Event::BeginFunction { line, chunk_line }),
                    Expect(Byte(b'(')),
                    Parse(if kind == FunctionKind::Method {
                        Rule::MethodParameters
                    } else {
                        Rule::Parameters
                    }),
                    Expect(Byte(b')')),
                    Parse(Rule::Block),
                    Close(Word(Function), line),
                    Emit(Event::EndFunction),
                    RestoreLine(self.tokens.consumed_line),
                    Emit(Event::Closure),
                ]);
            }
            (Rule::MethodParameters, _) => {
                let object = self.tokens.pool.intern(b"self");
                self.plan([Emit(Event::Name(object)), Parse(Rule::Parameters)]);
            }
            (Rule::MoreParameters, Byte(b',')) => self.plan([Consume, Parse(Rule::Parameter)]),
            (Rule::MoreParameters, _) | (Rule::Parameters, Byte(b')')) => {
                self.plan([Emit(Event::Parameters { has_varargs: false })])
            }
            (Rule::Parameters | Rule::Parameter, Token::Name(_)) => {
                self.plan([Parse(Rule::Name), Parse(Rule::MoreParameters)])
            }
            (Rule::Parameters | Rule::Parameter, Word(Dots)) => {
                self.tokens.consume()?;
                let table = self.tokens.pool.intern(b"arg");
                self.plan([Emit(Event::Name(table)), Emit(Event::Parameters { has_varargs: true })]);
            }
            (Rule::Parameters | Rule::Parameter, _) => return self.reject(SyntaxError::ExpectedParameter),

            (Rule::Expression(floor), _) => {
                self.nest()?;
                self.plan([Parse(Rule::MoreOperators(floor))]);
                self.plan_operand(token, line);
            }
            (Rule::MoreOperators(floor), _) => match infix(token) {
                Some((operator, precedence)) if precedence > floor => self.plan([
                    Consume,
                    Emit(Event::Infix(operator)),
                    Parse(Rule::Expression(precedence.of_right_operand())),
                    Emit(Event::Binary { operator, line: self.operator_line() }),
                    Parse(rule),
                ]),
                _ => self.unnest(),
            },

            (Rule::Path, Token::Name(name)) => {
                self.tokens.consume()?;
                self.plan([Emit(Event::Variable { name, is_read: self.is_read() }), Parse(Rule::Suffixes)]);
            }
            (Rule::Path, Byte(b'(')) => self.plan([
                Consume,
                EXPRESSION,
                Close(token, line),
                Emit(Event::Parenthesized),
                Parse(Rule::Suffixes),
            ]),
            (Rule::Path, _) => return self.reject(SyntaxError::ExpectedOperand),
            (Rule::Suffixes, Byte(b'.')) => {
                self.plan([Emit(Event::Dot), Consume, Parse(Rule::FieldName), Parse(rule)])
            }
            (Rule::Suffixes, Byte(b'[')) => {
                self.plan([Emit(Event::OpenBracket), Parse(Rule::Key), Emit(Event::Index), Parse(rule)])
            }
            (Rule::Suffixes, Byte(b':')) => {
                self.tokens.consume()?;
                let name = self.tokens.consume_name()?;
                self.plan([Emit(Event::Method(name)), Parse(Rule::Arguments), Parse(rule)]);
            }
            (Rule::Suffixes, Byte(b'(' | b'{') | Token::Text(_)) => {
                self.plan([Emit(Event::Callee), Parse(Rule::Arguments), Parse(rule)])
            }
            (Rule::Suffixes, _) => {}
            (Rule::FieldName, _) => {
                let name = self.tokens.consume_name()?;
                self.plan([Emit(Event::Field { name, is_read: self.is_read() })]);
            }
            (Rule::Key, Token::Name(name)) => self.plan(literal(Value::String(name))),
            (Rule::Key, _) => self.plan([Consume, EXPRESSION, Emit(Event::CloseBracket), Expect(Byte(b']'))]),

            (Rule::Arguments, Byte(b'(')) if line != self.tokens.consumed_line => {
                return self.reject(SyntaxError::CallOnNewLine);
            }
            (Rule::Arguments, Byte(b'(')) => {
                self.tokens.consume()?;
                match self.tokens.next {
                    Byte(b')') => self.plan([Consume, values(Consumer::Call { line }, 0)]),
                    _ => self.plan([EXPRESSION, more_values(Consumer::Call { line })]),
                }
            }
            (Rule::Arguments, Byte(b'{') | Token::Text(_)) => {
                self.plan([values(Consumer::Call { line }, 1)]);
                self.plan_operand(token, line);
            }
            (Rule::Arguments, _) => return self.reject(SyntaxError::ExpectedArguments),
            (Rule::MoreValues(consumer, count), Byte(b',')) => self.plan([
                Consume,
                Emit(Event::ListValue),
                EXPRESSION,
                Parse(Rule::MoreValues(consumer, count + 1)),
            ]),
            (Rule::MoreValues(call @ Consumer::Call { line }, count), _) => {
                self.plan([Close(Byte(b'('), line), values(call, count)])
            }
            (Rule::MoreValues(consumer, count), _) => self.plan([values(consumer, count)]),

            (Rule::TableEntries, Byte(b'}')) => {}
            (Rule::TableEntries, _) => {
                self.plan([Emit(Event::TableEntry), Parse(Rule::TableEntry), Parse(Rule::MoreTableEntries)])
            }
            (Rule::TableEntry, _) if self.is_at_key()? => self.plan([
                Emit(Event::TableKey),
                Parse(Rule::Key),
                Expect(Byte(b'=')),
                Emit(Event::Index),
                EXPRESSION,
                Emit(Event::TableValue),
            ]),
            (Rule::TableEntry, _) => self.plan([EXPRESSION, Emit(Event::TableItem)]),
            (Rule::MoreTableEntries, Byte(b',' | b';')) => self.plan([Consume, Parse(Rule::TableEntries)]),
            (Rule::MoreTableEntries, _) => {}
        }
        Ok(())
    }

    fn plan_statement(&mut self, token: Token, line: u32) -> Result<(), Failure> {
        let close = Close(token, line);
        match token {
            Word(Local) => self.plan([Consume, Parse(Rule::AfterLocal)]),
            Word(Return) => self.plan([Consume, Parse(Rule::ReturnValues)]),
            Word(Break) => self.plan([Consume, Emit(Event::Break)]),
            Word(Do) => self.plan([Consume, Parse(Rule::Scope), close]),
            Word(If) => self.plan([Emit(Event::BeginIf), Parse(Rule::Branch), close, Emit(Event::EndIf)]),
            Word(For) => self.plan([
                Consume,
                Emit(Event::BeginLoop),
                Parse(Rule::Name),
                Parse(Rule::ForRange(line)),
                close,
                Emit(Event::EndLoop),
            ]),
            Word(While) => self.plan([
                Consume,
                Emit(Event::BeginLoop),
                Emit(Event::LoopHead),
                EXPRESSION,
                Emit(Event::Condition),
                Expect(Word(Do)),
                Parse(Rule::Scope),
                Emit(Event::Again),
                close,
                Emit(Event::EndLoop),
            ]),
            Word(Repeat) => self.plan([
                Consume,
                Emit(Event::BeginLoop),
                Emit(Event::LoopHead),
                Emit(Event::BeginScope),
                Parse(Rule::Block),
                close,
                EXPRESSION,
                Emit(Event::Condition),
                Emit(Event::Until),
                Emit(Event::EndLoop),
            ]),
            Word(Function) => {
                self.tokens.consume()?;
                let name = self.tokens.consume_name()?;
                self.plan([
                    Emit(Event::Variable { name, is_read: false }),
                    Parse(Rule::FunctionPath(line)),
                    Emit(Event::Define { line }),
                ]);
            }
            _ => self.plan([Parse(Rule::Path), Parse(Rule::CallOrAssignment)]),
        }
        Ok(())
    }

    fn plan_operand(&mut self, token: Token, line: u32) {
        match token {
            Token::Number(number) => self.plan(literal(Value::Number(number))),
            Token::Text(text) => self.plan(literal(Value::String(text))),
            Word(Nil) => self.plan(literal(Value::Nil)),
            Word(word @ (True | False)) => self.plan(literal(Value::Bool(word == True))),
            Word(Dots) => self.plan([Emit(Event::Varargs), Consume]),
            Word(Function) => {
                self.plan([Consume, Parse(Rule::FunctionBody { line, kind: FunctionKind::Anonymous })])
            }
            Byte(b'{') => self.plan([
                Emit(Event::BeginTable),
                Consume,
                Parse(Rule::TableEntries),
                Close(token, line),
                Emit(Event::EndTable),
            ]),
            Word(Not) => self.plan_prefix(Unary::Not),
            Byte(b'-') => self.plan_prefix(Unary::Negate),
            Byte(b'#') => self.plan_prefix(Unary::Length),
            _ => self.plan([Parse(Rule::Path)]),
        }
    }

    fn plan_prefix(&mut self, operator: Unary) {
        let event = Event::Unary { operator, line: self.operator_line() };
        self.plan([Consume, Parse(Rule::Expression(Precedence::Prefix)), Emit(event)]);
    }

    /// Frozen versions report the line of an operator, and Redis that of its last operand.
    fn operator_line(&self) -> Option<u32> {
        (!self.tokens.has_exact_lines).then_some(self.tokens.next_line)
    }

    /// Whether the consumed name cannot end the target of an assignment.
    fn is_read(&self) -> bool {
        !matches!(self.tokens.next, Byte(b'=' | b','))
    }

    /// Whether an entry of a table constructor begins with a key.
    fn is_at_key(&mut self) -> Result<bool, Failure> {
        Ok(match self.tokens.next {
            Token::Name(_) => self.tokens.second()? == Byte(b'='),
            token => token == Byte(b'['),
        })
    }
}

fn literal(value: Value) -> [Step; 2] {
    [Emit(Event::Literal(value)), Consume]
}

/// The rest of a list after its first expression.
fn more_values(consumer: Consumer) -> Step {
    Parse(Rule::MoreValues(consumer, 1))
}

fn values(consumer: Consumer, count: u32) -> Step {
    Emit(Event::Values { consumer, count })
}

fn ends_block(token: Token) -> bool {
    matches!(token, Token::End | Word(Else | Elseif | End | Until))
}

/// The names that errors and binary chunks give to the hidden variables of a loop.
fn state_names(kind: ForKind) -> [&'static str; 3] {
    match kind {
        ForKind::Numeric => ["(for index)", "(for limit)", "(for step)"],
        ForKind::Iterator => ["(for generator)", "(for state)", "(for control)"],
    }
}

fn infix(token: Token) -> Option<(Binary, Precedence)> {
    let less =
        |or_equal: bool, is_mirrored: bool| (Binary::Less { or_equal, is_mirrored }, Precedence::Comparison);
    Some(match token {
        Word(Or) => (Binary::Logical { decided_by: true }, Precedence::Or),
        Word(And) => (Binary::Logical { decided_by: false }, Precedence::And),
        Word(word @ (Equal | NotEqual)) => {
            (Binary::Equal { is_negated: word == NotEqual }, Precedence::Comparison)
        }
        Byte(byte @ (b'<' | b'>')) => less(false, byte == b'>'),
        Word(word @ (LessEqual | GreaterEqual)) => less(true, word == GreaterEqual),
        Word(Concat) => (Binary::Concat, Precedence::Concat),
        Byte(b'+') => (Binary::Arithmetic(Arithmetic::Add), Precedence::Sum),
        Byte(b'-') => (Binary::Arithmetic(Arithmetic::Subtract), Precedence::Sum),
        Byte(b'*') => (Binary::Arithmetic(Arithmetic::Multiply), Precedence::Product),
        Byte(b'/') => (Binary::Arithmetic(Arithmetic::Divide), Precedence::Product),
        Byte(b'%') => (Binary::Arithmetic(Arithmetic::Modulo), Precedence::Product),
        Byte(b'^') => (Binary::Arithmetic(Arithmetic::Power), Precedence::Power),
        _ => return None,
    })
}

impl Precedence {
    /// `..` and `^` are right-associative, so their right operand may contain the same operator.
    fn of_right_operand(self) -> Precedence {
        match self {
            Precedence::Concat => Precedence::Comparison,
            Precedence::Power => Precedence::Prefix,
            left_associative => left_associative,
        }
    }
}
