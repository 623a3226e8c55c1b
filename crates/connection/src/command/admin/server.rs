//! Commands about the process: TIME, SHUTDOWN, MODULE and LOLWUT.

use crate::command::{
    Answer, Call, DONE, IN_ORDER, ProxyStep, at_once, by_server, help, integer, observing, serve,
};
use crate::port::REDIS_VERSION;
use crate::stats::clock::wall_time;
use kvorum_keyspace::{Command, Error, Run, Sink};

pub(in crate::command) static COMMANDS: &[Command] = &[
    serve("time", 1, &observing(time)).flags("loading stale fast").tips("nondeterministic_output").about(
        "server",
        "2.6.0",
        "Reads the server's clock",
    ),
    serve("lolwut", -1, &at_once(lolwut)).flags("readonly fast").usage("[VERSION version]").about(
        "server",
        "5.0.0",
        "Returns the compatible Redis version",
    ),
    serve("shutdown", -1, &by_server(IN_ORDER).in_proxy(ProxyStep::Rejected).across_servers())
        .flags("admin noscript loading stale no_multi allow_busy callable")
        .usage("[NOSAVE | SAVE] [NOW] [FORCE] [ABORT]")
        .about("server", "1.0.0", "Stops the server"),
    Command::new("module", -2, Run::Container)
        .about("server", "4.0.0", "Inspects the built-in modules")
        .subcommands(&[
            serve("module|list", 2, &at_once(list))
                .flags("admin noscript")
                .tips("nondeterministic_output_order")
                .about("server", "4.0.0", "Lists the modules"),
            serve("module|load", -3, &at_once(not_allowed))
                .flags("admin noscript no_async_loading")
                .usage("path [arg [arg ...]]")
                .about("server", "4.0.0", "Unsupported: modules cannot be loaded"),
            serve("module|loadex", -3, &at_once(not_allowed))
                .flags("admin noscript no_async_loading")
                .usage("path [CONFIG name value [CONFIG name value ...]] [ARGS arg [arg ...]]")
                .about("server", "7.0.0", "Unsupported: modules cannot be loaded"),
            serve("module|unload", 3, &at_once(not_allowed))
                .flags("admin noscript no_async_loading")
                .usage("name")
                .about("server", "4.0.0", "Unsupported: modules cannot be loaded"),
            serve("module|help", 2, &at_once(help)).flags("loading stale").about(
                "server",
                "5.0.0",
                "Describes the subcommands",
            ),
        ]),
];

/// TIME: seconds and microseconds since the Unix epoch.
fn time(Call { out, .. }: Call<'_>) -> Answer {
    let now = wall_time();
    out.array(2);
    out.bulk(now.as_secs().to_string().as_bytes());
    out.bulk(now.subsec_micros().to_string().as_bytes());
    DONE
}

/// LOLWUT: only the version line.
fn lolwut(Call { args, out, .. }: Call<'_>) -> Answer {
    if let [_, option, version, sizes @ ..] = args
        && option.eq_ignore_ascii_case(b"version")
    {
        // How many arguments Redis reads for the drawings of these versions.
        let sizes_read = match integer(version)? {
            5 => 3,
            6 => 2,
            _ => 0,
        };
        sizes.iter().take(sizes_read).try_for_each(|size| integer(size).map(drop))?;
    }
    out.verbatim("txt", format!("Redis ver. {REDIS_VERSION}\n").as_bytes());
    DONE
}

/// MODULE LIST: modules cannot be loaded.
fn list(Call { out, .. }: Call<'_>) -> Answer {
    crate::command::admin::modules::write_list(out);
    DONE
}

fn not_allowed(_: Call<'_>) -> Answer {
    Err(Error::new(
        "ERR MODULE command not allowed. If the enable-module-command option is set to \"local\", you can run it from \
         a local connection, otherwise you need to set this option in the configuration file, and then restart the \
         server.",
    ))
}
