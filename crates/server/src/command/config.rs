//! CONFIG: the settings of the server.

use super::{Answer, Call, DONE, Later, help, in_order, reply, serve};
use crate::port::backend::KeyspaceCounts;
use crate::settings::{self, Extent};
use kvorum_keyspace::{Command, Error, Run, Sink};

pub(super) static COMMANDS: &[Command] = &[Command::new("config", -2, Run::Container)
    .about("server", "2.0.0", "Settings of the server")
    .subcommands(&[
        serve("config|get", -3, &in_order(get))
            .flags("admin noscript loading stale")
            .usage("pattern:string [pattern:string ...]")
            .about("server", "2.0.0", "Lists settings that match patterns"),
        serve("config|set", -4, &in_order(set))
            .secret(super::secrets::of_config_set)
            .flags("admin noscript loading stale")
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .usage("parameter value [parameter value ...]")
            .about("server", "2.0.0", "Changes settings"),
        serve("config|resetstat", 2, &in_order(resetstat)).flags("admin noscript loading stale").about(
            "server",
            "2.0.0",
            "Resets the statistics of INFO",
        ),
        serve("config|rewrite", 2, &in_order(rewrite)).flags("admin noscript loading stale").about(
            "server",
            "2.8.0",
            "Writes the settings to the configuration file",
        ),
        serve("config|help", 2, &in_order(help)).flags("loading stale").about(
            "server",
            "5.0.0",
            "Describes the subcommands",
        ),
    ])];

fn get(Call { args, place, out, .. }: Call<'_>) -> Answer {
    settings::get(place, &args[2..], out);
    DONE
}

fn set(Call { args, place, out, .. }: Call<'_>) -> Answer {
    let of_cluster = settings::set(place, &args[2..])?;
    place
        .replica
        .inspect(|replica| replica.set_data_memory(place.port.settings.server_memory.get().for_data()));
    if of_cluster.is_empty() {
        out.ok();
        return DONE;
    }
    let replica = place.replica.ok_or(Error::new("CLUSTERDOWN The cluster is down"))?;
    let changing = replica.change_settings(of_cluster);
    let changed = async move {
        let changed = changing.await;
        reply(move |out| match changed {
            Ok(()) => out.ok(),
            Err(why) => out.error(format!("ERR CONFIG SET failed: {why}").as_bytes()),
        })
    };
    Later::new(changed).answer()
}

fn resetstat(Call { place, out, .. }: Call<'_>) -> Answer {
    let counts = place.replica.map_or(KeyspaceCounts::default(), |replica| replica.keyspace().counts);
    place.port.stats.reset(counts);
    place.port.limits.reset_counts();
    out.ok();
    DONE
}

fn rewrite(Call { place, out, .. }: Call<'_>) -> Answer {
    settings::rewrite(place, Extent::Changed)?;
    out.ok();
    DONE
}
