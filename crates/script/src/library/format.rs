//! `string.format`. A template is a sequence of [`Piece`]s; a malformed one fails only after those before it were written.

use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::number::{Style, shown, truncate, whole_digits};
use crate::value::text::until_nul;

const MAX_FLAGS: usize = 5;
/// Of a width or a precision.
const MAX_DIGITS: usize = 2;
/// Without a precision, `%s` copies a string of this length whole, even past a zero byte.
const VERBATIM_BYTES: usize = 100;

pub(super) fn format(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let template = machine.check_string(arguments, 0)?;
    let template = machine.heap.bytes(template).to_vec();
    machine.heap.meter.pay(template.len() / 4)?;
    let mut out = Vec::with_capacity(template.len() + 16);
    let mut unused = 1..arguments.count;
    for piece in Pieces(&template) {
        match piece {
            Piece::Literal(text) => out.extend_from_slice(text),
            Piece::TooManyFlags => return Err(machine.fail("invalid format (repeated flags)")),
            Piece::TooManyDigits => return Err(machine.fail("invalid format (width or precision too long)")),
            Piece::Directive(directive) => {
                let index =
                    unused.next().ok_or_else(|| machine.fail_argument(arguments.count + 1, "no value"))?;
                let start = out.len();
                directive.write(machine, arguments, index, &mut out)?;
                machine.heap.meter.pay(8 + (out.len() - start) / 4)?;
                machine.heap.meter.afford(out.len())?;
            }
        }
    }
    machine.give_text(arguments, out)
}

enum Piece<'t> {
    Literal(&'t [u8]),
    Directive(Directive),
    TooManyFlags,
    TooManyDigits,
}

/// The unread part of a template.
struct Pieces<'t>(&'t [u8]);

impl<'t> Iterator for Pieces<'t> {
    type Item = Piece<'t>;

    fn next(&mut self) -> Option<Piece<'t>> {
        if !self.accept(b'%') {
            return Some(self.run(|&byte| byte != b'%')).filter(|text| !text.is_empty()).map(Piece::Literal);
        }
        Some(if self.accept(b'%') { Piece::Literal(b"%") } else { self.directive() })
    }
}

impl<'t> Pieces<'t> {
    fn accept(&mut self, byte: u8) -> bool {
        self.0.strip_prefix(&[byte]).map(|rest| self.0 = rest).is_some()
    }

    fn run(&mut self, belongs: impl Fn(&u8) -> bool) -> &'t [u8] {
        let run;
        (run, self.0) = self.0.split_at(self.0.iter().take_while(|byte| belongs(byte)).count());
        run
    }

    fn directive(&mut self) -> Piece<'t> {
        let flags = self.run(|byte| matches!(byte, b'#' | b'0' | b'-' | b'+' | b' '));
        let width = self.run(u8::is_ascii_digit);
        let precision = self.accept(b'.').then(|| self.run(u8::is_ascii_digit));
        if flags.len() > MAX_FLAGS {
            return Piece::TooManyFlags;
        }
        if width.len().max(precision.map_or(0, <[u8]>::len)) > MAX_DIGITS {
            return Piece::TooManyDigits;
        }
        let decimal =
            |digits: &[u8]| digits.iter().fold(0, |number, digit| 10 * number + usize::from(digit - b'0'));
        let [alternative, zero, left, plus, space] = b"#0-+ ".map(|flag| flags.contains(&flag));
        let style = Style {
            alternative,
            zero,
            left,
            plus,
            space,
            width: decimal(width),
            precision: precision.map(decimal),
        };
        Piece::Directive(Directive { style, letter: self.0.split_off_first().copied().unwrap_or(0) })
    }
}

/// How one argument is written.
struct Directive {
    style: Style,
    /// Zero at the end of the template.
    letter: u8,
}

impl Directive {
    fn write(
        &self,
        machine: &mut Machine,
        arguments: Values,
        index: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), Fault> {
        match self.letter {
            b's' | b'q' => {
                let text = machine.check_string(arguments, index)?;
                self.write_string(machine, machine.heap.bytes(text), out)
            }
            b'd' | b'i' | b'u' | b'x' | b'X' | b'o' => machine
                .check_number(arguments, index)
                .map(|number| self.style.write_integer(out, self.letter, number)),
            b'f' | b'g' | b'G' | b'e' | b'E' => {
                let number = machine.check_number(arguments, index)?;
                self.style.write_float(out, self.letter, shown(number, machine.heap.image.version));
                // Every digit before and after the point is calculated.
                machine.heap.meter.pay(60 + 8 * (whole_digits(number) + self.style.precision.unwrap_or(6)))
            }
            b'c' => {
                let mut padded = Vec::new();
                self.style
                    .write_text(&mut padded, &[truncate(machine.check_number(arguments, index)?) as u8]);
                out.extend_from_slice(until_nul(&padded));
                Ok(())
            }
            other => {
                Err(machine.fail([b"invalid option '%", until_nul(&[other]), b"' to 'format'"].concat()))
            }
        }
    }

    fn write_string(&self, machine: &Machine, text: &[u8], out: &mut Vec<u8>) -> Result<(), Fault> {
        let is_quoted = self.letter == b'q';
        machine.heap.meter.afford(if is_quoted { 4 * text.len() } else { text.len() })?;
        match (self.style.precision, text.len()) {
            _ if is_quoted => out.extend(b"\"".iter().chain(text.iter().flat_map(escaped)).chain(b"\"")),
            (None, VERBATIM_BYTES..) => out.extend_from_slice(text),
            _ => self.style.write_text(out, until_nul(text)),
        }
        Ok(())
    }
}

/// A byte as part of a string literal.
fn escaped(byte: &u8) -> &[u8] {
    match byte {
        0 => br"\000",
        b'\n' => b"\\\n",
        b'\r' => br"\r",
        b'"' => br#"\""#,
        b'\\' => br"\\",
        _ => std::slice::from_ref(byte),
    }
}
