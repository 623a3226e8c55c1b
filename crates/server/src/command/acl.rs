//! ACL, as far as it concerns the only user, `default`. There are no other users yet.

use super::{Answer, Call, DONE, at_once, help, integer, lookup, serve, table};
use crate::port::Port;
use kvorum_keyspace::{Command, Error, Run, Sink};
use std::fs::File;
use std::io::Read;

const ADMIN: &str = "admin noscript loading stale";
const PLAIN: &str = "noscript loading stale";

pub(super) static COMMANDS: &[Command] = &[Command::new("acl", -2, Run::Container)
    .about("server", "6.0.0", "Users and their permissions")
    .subcommands(&[
        serve("acl|deluser", -3, &at_once(deluser))
            .secret(|_, n| n >= 2)
            .flags(ADMIN)
            .usage("username [username ...]")
            .about("server", "6.0.0", "There is no user to remove"),
        serve("acl|load", 2, &at_once(no_file)).flags(ADMIN).about(
            "server",
            "6.0.0",
            "Refused: there is no ACL file",
        ),
        serve("acl|save", 2, &at_once(no_file)).flags(ADMIN).about(
            "server",
            "6.0.0",
            "Refused: there is no ACL file",
        ),
        serve("acl|help", 2, &at_once(help)).flags("loading stale").about(
            "server",
            "6.0.0",
            "The subcommands",
        ),
        serve("acl|list", 2, &at_once(list)).flags(ADMIN).about("server", "6.0.0", "The rules of the users"),
        serve("acl|users", 2, &at_once(users)).flags(ADMIN).about(
            "server",
            "6.0.0",
            "The names of the users",
        ),
        serve("acl|setuser", -3, &at_once(setuser))
            .secret(|_, n| n >= 2)
            .flags(ADMIN)
            .usage("username [rule [rule ...]]")
            .about("server", "6.0.0", "Refused: there are no other users yet"),
        serve("acl|whoami", 2, &at_once(whoami)).flags(PLAIN).about(
            "server",
            "6.0.0",
            "The user of the connection",
        ),
        serve("acl|getuser", 3, &at_once(getuser))
            .secret(|_, n| n >= 2)
            .flags(ADMIN)
            .usage("username")
            .about("server", "6.0.0", "The permissions of a user"),
        serve("acl|cat", -2, &at_once(cat)).flags(PLAIN).usage("[categoryname]").about(
            "server",
            "6.0.0",
            "The categories of commands, or the commands of one",
        ),
        serve("acl|dryrun", -4, &at_once(dryrun))
            .flags(ADMIN)
            .usage("username command [arg [arg ...]]")
            .about("server", "7.0.0", "Whether a user may run a command"),
        serve("acl|genpass", -2, &at_once(genpass)).flags(PLAIN).usage("[bits:integer]").about(
            "server",
            "6.0.0",
            "A random password",
        ),
        serve("acl|log", -2, &at_once(log)).flags(ADMIN).usage("[count | RESET]").about(
            "server",
            "6.0.0",
            "Refused commands: always none",
        ),
    ])];

const DEFAULT: &[u8] = b"default";

fn has_password(port: &Port) -> bool {
    port.settings.requirepass.is_set()
}

fn whoami(Call { out, .. }: Call<'_>) -> Answer {
    out.bulk(DEFAULT);
    DONE
}

fn users(Call { out, .. }: Call<'_>) -> Answer {
    out.array(1);
    out.bulk(DEFAULT);
    DONE
}

fn list(Call { place, out, .. }: Call<'_>) -> Answer {
    out.array(1);
    // The hash of the password is not shown.
    let password = if has_password(place.port) { "" } else { "nopass " };
    out.bulk(format!("user default on {password}~* &* +@all").as_bytes());
    DONE
}

fn getuser(Call { args, place, out, .. }: Call<'_>) -> Answer {
    if args[2] != DEFAULT {
        out.null();
        return DONE;
    }
    out.map(6);
    out.bulk(b"flags");
    let flags: &[&[u8]] = if has_password(place.port) { &[b"on"] } else { &[b"on", b"nopass"] };
    out.set(flags.len());
    flags.iter().for_each(|flag| out.bulk(flag));
    out.bulk(b"passwords");
    out.array(0);
    for (name, rule) in [("commands", "+@all"), ("keys", "~*"), ("channels", "&*")] {
        out.bulk(name.as_bytes());
        out.bulk(rule.as_bytes());
    }
    out.bulk(b"selectors");
    out.array(0);
    DONE
}

fn setuser(_: Call<'_>) -> Answer {
    Err(Error::new("ERR ACL SETUSER is not supported yet: all clients are the user default, see requirepass"))
}

fn deluser(Call { args, out, .. }: Call<'_>) -> Answer {
    if args[2..].contains(&DEFAULT) {
        return Err(Error::new("ERR The 'default' user cannot be removed"));
    }
    out.int(0);
    DONE
}

fn no_file(_: Call<'_>) -> Answer {
    Err(Error::new(
        "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER \
         command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store users \
         in the Redis configuration.",
    ))
}

fn cat(Call { args, out, .. }: Call<'_>) -> Answer {
    let Some(category) = args.get(2) else {
        let all = kvorum_keyspace::command::ACL_CATEGORIES;
        out.array(all.len());
        all.iter().for_each(|category| out.bulk(category.as_bytes()));
        return DONE;
    };
    if args.len() > 3 {
        return Err(Error::unknown_subcommand_or_arity("acl", args[1]));
    }
    let category = category.to_ascii_lowercase();
    if !kvorum_keyspace::command::ACL_CATEGORIES.iter().any(|known| known.as_bytes() == category) {
        return Err(Error::quoting("ERR Unknown category '", args[2], "'"));
    }
    let in_category = |row: &&Command| row.acl_categories().any(|own| own.as_bytes() == category);
    let names: Vec<&str> = table().rows().filter(in_category).map(|row| row.name).collect();
    out.array(names.len());
    names.iter().for_each(|name| out.bulk(name.as_bytes()));
    DONE
}

fn dryrun(Call { args, out, .. }: Call<'_>) -> Answer {
    if args[2] != DEFAULT {
        return Err(Error::quoting("ERR User '", args[2], "' not found"));
    }
    let command = lookup(args[3]).and_then(|command| command.resolve(&args[3..]).ok());
    let command = command.ok_or_else(|| Error::quoting("ERR Command '", args[3], "' not found"))?;
    command.check_arity(&args[3..])?;
    out.ok();
    DONE
}

fn genpass(Call { args, out, .. }: Call<'_>) -> Answer {
    const WRONG: Error = Error::new(
        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
    );
    let bits = match &args[2..] {
        [] => 256,
        [bits] => integer(bits)?,
        _ => return Err(Error::unknown_subcommand_or_arity("acl", args[1])),
    };
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=4096).contains(bits)).ok_or(WRONG)?;
    let mut random = vec![0; bits.div_ceil(8)];
    let read = File::open("/dev/urandom").and_then(|mut source| source.read_exact(&mut random));
    read.map_err(|_| Error::new("ERR The system has no random numbers"))?;
    let digits: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    out.bulk(&digits.as_bytes()[..bits.div_ceil(4)]);
    DONE
}

fn log(Call { args, out, .. }: Call<'_>) -> Answer {
    match &args[2..] {
        [] => out.array(0),
        [word] if word.eq_ignore_ascii_case(b"reset") => out.ok(),
        [count] => {
            integer(count)?;
            out.array(0);
        }
        _ => return Err(Error::unknown_subcommand_or_arity("acl", args[1])),
    }
    DONE
}
