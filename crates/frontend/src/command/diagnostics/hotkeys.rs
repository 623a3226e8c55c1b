//! HOTKEYS: ranks the keys of this port by the execution time and the traffic of their commands.

use crate::command::cluster::slots;
use crate::command::handlers::{Handlers, handle};
use kvorum_cluster::{Mode, SlotSet};
use kvorum_connection::command::{Answer, Call, DONE, integer};
use kvorum_connection::port::PortContext;
use kvorum_connection::stats::costs::hot_keys::{KeyProfile, ProfileOptions};
use kvorum_keyspace::{Args, Error, Sink};
use std::time::Duration;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("hotkeys|start", start).on_standalone_leader(),
    handle("hotkeys|stop", stop).on_standalone_leader(),
    handle("hotkeys|get", get).on_standalone_leader(),
    handle("hotkeys|reset", reset).on_standalone_leader(),
];

fn start(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let options = parse_options(&args[2..], context);
    context.port.costs.hot_keys.with(|profile| {
        if profile.as_ref().is_some_and(KeyProfile::is_active) {
            return Err(Error::new("ERR hotkey tracking session already in progress"));
        }
        *profile = Some(KeyProfile::start(options?));
        out.ok();
        DONE
    })
}

fn stop(Call { context, out, .. }: Call<'_>) -> Answer {
    context.port.costs.hot_keys.with(|profile| match profile {
        Some(profile) if profile.is_active() => {
            profile.stop();
            out.ok();
        }
        _ => out.null(),
    });
    DONE
}

fn reset(Call { context, out, .. }: Call<'_>) -> Answer {
    context.port.costs.hot_keys.with(|profile| {
        if profile.as_ref().is_some_and(KeyProfile::is_active) {
            return Err(Error::new("ERR hotkey tracking session in progress, stop tracking first"));
        }
        *profile = None;
        out.ok();
        DONE
    })
}

fn get(Call { context, out, .. }: Call<'_>) -> Answer {
    let own = own_slots(context);
    context.port.costs.hot_keys.with(|profile| match profile {
        Some(profile) => write_profile(profile, &own, out),
        None => out.null(),
    });
    DONE
}

fn own_slots(context: PortContext<'_>) -> SlotSet {
    let slots = context.replica.and_then(|it| Some(it.view().topology.replica(it.id())?.0.slots.clone()));
    slots.unwrap_or(SlotSet::EMPTY)
}

fn positive(text: &[u8], most: i32, error: &'static str) -> Result<u64, Error> {
    let number = integer(text).ok().filter(|number| (1..=i64::from(most)).contains(number));
    number.map(i64::unsigned_abs).ok_or(Error::new(error))
}

fn parse_options(args: Args<'_>, context: PortContext<'_>) -> Result<ProfileOptions, Error> {
    if args.len() < 2 || !args[0].eq_ignore_ascii_case(b"metrics") {
        return Err(Error::new("ERR METRICS parameter is required"));
    }
    let count = positive(args[1], 2, "ERR METRICS count must be > 0 and <= 2")?;
    let (metrics, mut rest) = args[2..]
        .split_at_checked(count as usize)
        .ok_or(Error::new("ERR METRICS count does not match number of metric types provided"))?;
    let has = |name: &str| match metrics.iter().filter(|it| it.eq_ignore_ascii_case(name.as_bytes())).count()
    {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Error::owned(format!("ERR METRICS {name} defined more than once!"))),
    };
    let mut options = ProfileOptions {
        ranks_time: has("CPU")?,
        ranks_bytes: has("NET")?,
        count: 10,
        duration: Duration::MAX,
        sample_ratio: 1,
        slots: None,
    };
    if !options.ranks_time && !options.ranks_bytes {
        return Err(Error::new("ERR METRICS no valid metrics passed. Supported: CPU|NET"));
    }
    while let [name, value, tail @ ..] = rest {
        rest = tail;
        match name.to_ascii_lowercase().as_slice() {
            b"count" => options.count = positive(value, 64, "ERR COUNT must be between 1 and 64")? as usize,
            b"duration" => {
                let seconds = positive(value, 1_000_000, "ERR DURATION must be between 1 and 1000000")?;
                options.duration = Duration::from_secs(seconds);
            }
            b"sample" => {
                options.sample_ratio = positive(value, i32::MAX, "ERR SAMPLE ratio must be positive")?
            }
            b"slots" if options.slots.is_some() => {
                return Err(Error::new("ERR SLOTS parameter already specified"));
            }
            b"slots" => {
                let slots = parse_slots(value, rest, context)?;
                rest = &rest[slots.len()..];
                options.slots = Some(slots);
            }
            _ => return Err(Error::SYNTAX),
        }
    }
    if rest.is_empty() { Ok(options) } else { Err(Error::SYNTAX) }
}

fn parse_slots(count: &[u8], args: Args<'_>, context: PortContext<'_>) -> Result<SlotSet, Error> {
    if context.mode() == Mode::Standalone {
        return Err(Error::new("ERR SLOTS parameter cannot be used in non-cluster mode"));
    }
    let count = positive(count, 16384, "ERR SLOTS count must be between 1 and 16384")?;
    let own = own_slots(context);
    let mut selected = SlotSet::EMPTY;
    for text in args.get(..count as usize).ok_or(Error::new("ERR not enough slot numbers provided"))? {
        let slot = slots::slot(text)?;
        if !own.contains(slot) {
            return Err(Error::owned(format!("ERR slot {slot} not handled by this node")));
        }
        if selected.contains(slot) {
            return Err(Error::new("ERR duplicate slot number"));
        }
        selected.insert(slot..=slot);
    }
    Ok(selected)
}

enum Field<'a> {
    Number(u64),
    Slots(&'a SlotSet),
    /// Keys with their weights, and the weight of one unit.
    Keys(Vec<(&'a [u8], u64)>, u64),
}

fn write_profile(profile: &KeyProfile, own: &SlotSet, out: &mut dyn Sink) {
    use Field::{Keys, Number, Slots};
    let KeyProfile { options, all, in_selected_slots, sampled, .. } = profile;
    let has_slots = options.slots.is_some();
    let is_sampled = has_slots && options.sample_ratio > 1;
    let (elapsed, cpu) = profile.elapsed();
    let millis = |time: Duration| Number(time.as_millis() as u64);
    let mut fields = vec![
        (true, "tracking-active", Number(profile.is_active().into())),
        (true, "sample-ratio", Number(options.sample_ratio)),
        (true, "selected-slots", Slots(options.slots.as_ref().unwrap_or(own))),
        (is_sampled, "sampled-commands-selected-slots-us", Number(sampled.micros())),
        (has_slots, "all-commands-selected-slots-us", Number(in_selected_slots.micros())),
        (true, "all-commands-all-slots-us", Number(all.micros())),
        (is_sampled, "net-bytes-sampled-commands-selected-slots", Number(sampled.bytes())),
        (has_slots, "net-bytes-all-commands-selected-slots", Number(in_selected_slots.bytes())),
        (true, "net-bytes-all-commands-all-slots", Number(all.bytes())),
        (true, "collection-start-time-unix-ms", millis(profile.started_unix)),
        (true, "collection-duration-ms", millis(elapsed)),
        (options.ranks_time, "total-cpu-time-user-ms", millis(cpu.user)),
        (options.ranks_time, "total-cpu-time-sys-ms", millis(cpu.system)),
        (options.ranks_bytes, "total-net-bytes", Number(sampled.bytes())),
        (options.ranks_time, "by-cpu-time-us", Keys(profile.by_nanos.top(options.count), 1000)),
        (options.ranks_bytes, "by-net-bytes", Keys(profile.by_bytes.top(options.count), 1)),
    ];
    fields.retain(|(is_shown, ..)| *is_shown);
    out.array(1);
    out.map(fields.len());
    for (_, name, field) in fields {
        out.bulk(name.as_bytes());
        match field {
            Number(number) => out.int(number.cast_signed()),
            Slots(slots) => write_ranges(slots, out),
            Keys(keys, unit) => {
                out.array(2 * keys.len());
                for (key, weight) in keys {
                    out.bulk(key);
                    out.int((weight / unit).cast_signed());
                }
            }
        }
    }
}

fn write_ranges(slots: &SlotSet, out: &mut dyn Sink) {
    out.array(slots.ranges().count());
    for range in slots.ranges() {
        let mut ends = vec![range.start(), range.end()];
        ends.dedup();
        out.array(ends.len());
        for slot in ends {
            out.count(slot.index());
        }
    }
}
