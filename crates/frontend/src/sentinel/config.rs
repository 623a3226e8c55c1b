//! SENTINEL CONFIG. The values come from the server's configuration, so SET accepts only the current ones.

use super::shards::Surroundings;
use kvorum_connection::command::integer;
use kvorum_keyspace::{Args, Error, Outcome, Sink, glob};

type Parameter = (&'static str, String);

pub(super) fn run(args: Args<'_>, around: &Surroundings<'_>, out: &mut dyn Sink) -> Outcome {
    let parameters = [
        ("resolve-hostnames", "no".to_owned()),
        ("announce-hostnames", "no".to_owned()),
        ("announce-ip", String::new()),
        ("announce-port", around.announced_port.unwrap_or(0).to_string()),
        ("sentinel-user", String::new()),
        ("sentinel-pass", String::new()),
        ("loglevel", around.port.settings.log_level.get().in_redis().to_owned()),
    ];
    match (args[2].to_ascii_lowercase().as_slice(), &args[3..]) {
        (b"get", patterns) => get(&parameters, patterns, out),
        (b"set", pairs @ [_, _, ..]) => {
            check_unchanged(&parameters, pairs)?;
            out.ok();
        }
        _ => {
            return Err(Error::new(
                "ERR Only SENTINEL CONFIG GET <param> [<param> <param> ...] / SET <param> <value> [<param> \
                 <value> ...] are supported.",
            ));
        }
    }
    Ok(())
}

fn get(parameters: &[Parameter], patterns: Args<'_>, out: &mut dyn Sink) {
    let mut shown = Vec::new();
    for pattern in patterns {
        for parameter in parameters {
            if !shown.contains(&parameter) && glob::matches(pattern, parameter.0.as_bytes(), true) {
                shown.push(parameter);
            }
        }
    }
    out.map(shown.len());
    for (name, value) in shown {
        out.bulk(name.as_bytes());
        out.bulk(value.as_bytes());
    }
}

fn check_unchanged(parameters: &[Parameter], pairs: Args<'_>) -> Outcome {
    for pair in pairs.chunks(2) {
        let found = parameters.iter().find(|(name, _)| name.as_bytes().eq_ignore_ascii_case(pair[0]));
        let (name, current) = found
            .ok_or_else(|| Error::quoting("ERR Invalid argument '", pair[0], "' to SENTINEL CONFIG SET"))?;
        let value =
            pair.get(1).ok_or_else(|| Error::quoting("ERR Missing argument '", pair[0], "' value"))?;
        let is_one_of = |words: &[&str]| words.iter().any(|word| value.eq_ignore_ascii_case(word.as_bytes()));
        let is_valid = match *name {
            "resolve-hostnames" | "announce-hostnames" => is_one_of(&["yes", "no"]),
            "announce-port" => integer(value).is_ok_and(|port| u16::try_from(port).is_ok()),
            "loglevel" => is_one_of(&["debug", "verbose", "notice", "warning", "nothing"]),
            _ => true,
        };
        if !is_valid {
            return Err(Error::quoting(
                "ERR Invalid value '",
                value,
                &format!("' to SENTINEL CONFIG SET '{name}'"),
            ));
        }
        if !value.eq_ignore_ascii_case(current.as_bytes()) {
            let settings =
                if *name == "loglevel" { "log-level" } else { "announce-host and sentinel-announce-port" };
            return Err(Error::owned(format!("ERR '{name}' cannot be changed: set {settings} instead")));
        }
    }
    Ok(())
}
