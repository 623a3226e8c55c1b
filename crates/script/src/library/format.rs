//! `string.format`

use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::number::{Style, shown, whole_digits};

pub(super) fn format(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let template = machine.check_string(arguments, 0)?;
    let template = machine.heap.bytes(template).to_vec();
    machine.heap.meter.pay(template.len() / 4)?;
    let mut out = Vec::with_capacity(template.len() + 16);
    let (mut at, mut argument) = (0, 0);
    while let Some(&byte) = template.get(at) {
        at += 1;
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        if template.get(at) == Some(&b'%') {
            out.push(b'%');
            at += 1;
            continue;
        }
        argument += 1;
        let style = read_style(machine, &template, &mut at)?;
        // After the last character, C has a zero.
        let conversion = template.get(at).copied().unwrap_or(0);
        at += 1;
        let length = out.len();
        if argument >= arguments.count {
            return Err(machine.fail_argument(argument + 1, "no value"));
        }
        match conversion {
            b'c' => {
                let code = machine.check_number(arguments, argument)?;
                style.write_text(&mut out, &[crate::value::number::truncate(code) as u8]);
                // The result is a C string.
                let end = out[length..].iter().position(|&b| b == 0).map_or(out.len(), |end| length + end);
                out.truncate(end);
            }
            b'd' | b'i' | b'o' | b'u' | b'x' | b'X' => {
                let number = machine.check_number(arguments, argument)?;
                style.write_integer(&mut out, conversion, number);
            }
            b'e' | b'E' | b'f' | b'g' | b'G' => {
                let number = machine.check_number(arguments, argument)?;
                style.write_float(&mut out, conversion, shown(number, machine.heap.image.version));
                // Every digit before and after the point is calculated.
                let digits = whole_digits(number) + style.precision.unwrap_or(6);
                machine.heap.meter.pay(60 + 8 * digits)?;
            }
            b'q' => {
                let text = machine.check_string(arguments, argument)?;
                machine.heap.meter.afford(machine.heap.bytes(text).len() * 4)?;
                quote(machine.heap.bytes(text), &mut out);
            }
            b's' => {
                let text = machine.check_string(arguments, argument)?;
                let text = machine.heap.bytes(text);
                machine.heap.meter.afford(text.len())?;
                if style.precision.is_none() && text.len() >= 100 {
                    // Long texts are not formatted.
                    out.extend_from_slice(text);
                } else {
                    style.write_text(&mut out, text.split(|&b| b == 0).next().unwrap_or_default());
                }
            }
            _ => {
                let mut message = b"invalid option '%".to_vec();
                message.extend(Some(conversion).filter(|&b| b != 0));
                message.extend_from_slice(b"' to 'format'");
                return Err(machine.fail(message));
            }
        }
        machine.heap.meter.pay(8 + (out.len() - length) / 4)?;
        machine.heap.meter.afford(out.len())?;
    }
    machine.give_text(arguments, out)
}

/// Reads flags, width and precision.
fn read_style(machine: &mut Machine, template: &[u8], at: &mut usize) -> Result<Style, Fault> {
    let mut style = Style::default();
    let start = *at;
    while let Some(&flag) = template.get(*at) {
        match flag {
            b'-' => style.left = true,
            b'+' => style.plus = true,
            b' ' => style.space = true,
            b'#' => style.alternative = true,
            b'0' => style.zero = true,
            _ => break,
        }
        *at += 1;
    }
    if *at - start > 5 {
        return Err(machine.fail("invalid format (repeated flags)"));
    }
    // At most two digits each.
    let number = |at: &mut usize| {
        let mut number = None;
        for _ in 0..2 {
            if let Some(digit @ b'0'..=b'9') = template.get(*at) {
                number = Some(number.unwrap_or(0) * 10 + usize::from(digit - b'0'));
                *at += 1;
            }
        }
        number
    };
    style.width = number(at).unwrap_or(0);
    if template.get(*at) == Some(&b'.') {
        *at += 1;
        style.precision = Some(number(at).unwrap_or(0));
    }
    if template.get(*at).is_some_and(u8::is_ascii_digit) {
        return Err(machine.fail("invalid format (width or precision too long)"));
    }
    Ok(style)
}

/// `%q`: a string that Lua reads back.
fn quote(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for &byte in text {
        match byte {
            b'"' | b'\\' | b'\n' => out.extend_from_slice(&[b'\\', byte]),
            b'\r' => out.extend_from_slice(b"\\r"),
            0 => out.extend_from_slice(b"\\000"),
            _ => out.push(byte),
        }
    }
    out.push(b'"');
}
