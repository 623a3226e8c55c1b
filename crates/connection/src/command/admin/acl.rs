//! The rows of ACL, and the subcommands that need no server.

use crate::command::{
    AT_ONCE, Answer, Call, DONE, IN_ORDER, at_once, by_server, help, integer, serve, table,
};
use kvorum_keyspace::{Command, DatabaseUse, Error, Run, Sink};
use ring::rand::{SecureRandom, SystemRandom};

const ADMIN: &str = "admin noscript loading stale";
const PLAIN: &str = "noscript loading stale";

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("acl", -2, Run::Container)
    .about("server", "6.0.0", "Manages users and their permissions")
    .subcommands(&[
        serve("acl|deluser", -3, &by_server(IN_ORDER).on_server())
            .flags("user_names")
            .secret(|_, n| n >= 2)
            .flags(ADMIN)
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .usage("username [username ...]")
            .about("server", "6.0.0", "Removes users, and disconnects their clients"),
        serve("acl|load", 2, &by_server(IN_ORDER).across_servers()).flags(ADMIN).flags("callable").about(
            "server",
            "6.0.0",
            "Replaces the cluster's users with those in aclfile",
        ),
        serve("acl|save", 2, &by_server(IN_ORDER).across_servers())
            .flags(ADMIN)
            .flags("callable")
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .about("server", "6.0.0", "Writes the users to aclfile"),
        serve("acl|help", 2, &at_once(help)).flags("loading stale").about(
            "server",
            "6.0.0",
            "Describes the subcommands",
        ),
        serve("acl|list", 2, &by_server(AT_ONCE).on_server()).flags("inspects").flags(ADMIN).about(
            "server",
            "6.0.0",
            "Lists all users with their rules",
        ),
        serve("acl|users", 2, &by_server(AT_ONCE).on_server()).flags("inspects").flags(ADMIN).about(
            "server",
            "6.0.0",
            "Lists the user names",
        ),
        serve("acl|setuser", -3, &by_server(IN_ORDER).on_server())
            .flags("user_rules")
            .secret(|_, n| n >= 2)
            .flags(ADMIN)
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .usage("username [rule [rule ...]]")
            .about("server", "6.0.0", "Creates or changes a user"),
        serve("acl|whoami", 2, &at_once(whoami)).flags(PLAIN).about(
            "server",
            "6.0.0",
            "Returns the connection's user name",
        ),
        serve("acl|getuser", 3, &by_server(AT_ONCE).on_server())
            .flags("inspects")
            .secret(|_, n| n >= 2)
            .flags(ADMIN)
            .usage("username")
            .about("server", "6.0.0", "Returns a user's permissions"),
        serve("acl|cat", -2, &at_once(cat)).flags(PLAIN).usage("[categoryname]").about(
            "server",
            "6.0.0",
            "Lists ACL categories, or the commands in one",
        ),
        serve("acl|dryrun", -4, &by_server(AT_ONCE).on_server())
            .using_databases(DatabaseUse::Described)
            .flags("inspects")
            .flags(ADMIN)
            .usage("username command [arg [arg ...]]")
            .about("server", "7.0.0", "Checks whether a user may run a command"),
        serve("acl|genpass", -2, &at_once(genpass)).flags(PLAIN).usage("[bits:integer]").about(
            "server",
            "6.0.0",
            "Generates a random password",
        ),
        serve("acl|log", -2, &by_server(IN_ORDER).across_servers())
            .flags("inspects")
            .flags(ADMIN)
            .usage("[count | RESET]")
            .about("server", "6.0.0", "Lists denied commands and failed logins"),
    ])];

fn whoami(Call { session, out, .. }: Call<'_>) -> Answer {
    out.bulk(session.client.login().name());
    DONE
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

fn genpass(Call { session, args, out, .. }: Call<'_>) -> Answer {
    const WRONG: Error = Error::new(
        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
    );
    let bits = match &args[2..] {
        [] => 256,
        [bits] => integer(bits)?,
        _ => return Err(Error::unknown_subcommand_or_arity("acl", args[1])),
    };
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=4096).contains(bits)).ok_or(WRONG)?;
    if session.replies_are_logged {
        return Err(Error::new(
            "ERR ACL GENPASS is not allowed in a write transaction, because its reply would be stored",
        ));
    }
    let mut random = vec![0; bits.div_ceil(8)];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| Error::new("ERR The system's random number generator is unavailable"))?;
    let digits = hex::encode(random);
    out.bulk(&digits.as_bytes()[..bits.div_ceil(4)]);
    DONE
}
