//! Places: sorted sets whose scores are geohashes.

use super::{Conditions, add, of_record, read_sorted_set};
use crate::access::budget::SCRATCH_BYTES;
use crate::command::Across;
use crate::command::options::{Keyword, apply_all, assign, keyword, require};
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    command::{
        Command, KeySpec, Work, key,
        key_spec::{Begin, Find},
        number,
        partial_sort::sort_first,
        read, write,
    },
    value::{
        Rules, Scored, double,
        geo::{Area, Point, Shape},
        sorted_set,
    },
};
use kvorum_value::allocation::charge;

const GEORADIUS_RO: Command = read("georadius_ro", -6, |reader, args, out| {
    show(reader, args, Form::Radius, out)
})
.keys(&[key(1, "RO access")])
.deprecated("6.2.0", "GEOSEARCH with the BYRADIUS argument")
.usage(
    "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
            [ASC | DESC]",
)
.about("geo", "3.2.10", "Finds locations near a point");

const GEORADIUSBYMEMBER_RO: Command =
    read("georadiusbymember_ro", -5, |reader, args, out| show(reader, args, Form::RadiusByMember, out))
        .keys(&[key(1, "RO access")])
        .deprecated("6.2.0", "GEOSEARCH with the BYRADIUS and FROMMEMBER arguments")
        .usage(
            "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
                [ASC | DESC]",
        )
        .about("geo", "3.2.10", "Finds locations near a member");

pub(in crate::command) static COMMANDS: &[Command] = &[
    write("geoadd", -5, geoadd)
        .flags("denyoom")
        .keys(&[key(1, "RW update")])
        .work(Work::Constant)
        .usage("key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]")
        .about("geo", "3.2.0", "Adds or updates locations"),
    read("geodist", -4, geodist)
        .keys(&[key(1, "RO access")])
        .work(Work::Constant)
        .usage("key member1 member2 [M | KM | FT | MI]")
        .about("geo", "3.2.0", "Measures the distance between two locations"),
    read("geohash", -2, geohash)
        .keys(&[key(1, "RO access")])
        .work(Work::Constant)
        .usage("key [member [member ...]]")
        .about("geo", "3.2.0", "Returns the geohashes of locations"),
    read("geopos", -2, geopos)
        .keys(&[key(1, "RO access")])
        .work(Work::Constant)
        .usage("key [member [member ...]]")
        .about("geo", "3.2.0", "Returns the coordinates of locations"),
    read("geosearch", -7, |reader, args, out| show(reader, args, Form::Search, out))
        .keys(&[key(1, "RO access")])
        .usage(
            "key <FROMMEMBER member | FROMLONLAT longitude latitude> \
                <BYRADIUS radius <M | KM | FT | MI> | BYBOX width height <M | KM | FT | MI>> \
                [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
        )
        .about("geo", "6.2.0", "Finds locations in a circle or box"),
    write("geosearchstore", -8, |writer, args, out| store(writer, args, Form::SearchStore, out))
        .flags("denyoom")
        .across(Across::Values)
        .keys(&[key(1, "OW update"), key(2, "RO access")])
        .usage(
            "destination source <FROMMEMBER member | FROMLONLAT longitude latitude> \
                <BYRADIUS radius <M | KM | FT | MI> | BYBOX width height <M | KM | FT | MI>> \
                [ASC | DESC] [COUNT count [ANY]] [STOREDIST]",
        )
        .about("geo", "6.2.0", "Stores the locations in a circle or box"),
    write("georadius", -6, |writer, args, out| store(writer, args, Form::RadiusStore, out))
        .flags("denyoom movablekeys")
        .across(Across::Values)
        .keys(&[key(1, "RO access"), after("STORE", 6), after("STOREDIST", 6)])
        .reads_as(|args| (stores(args, 6) == 0).then_some(&GEORADIUS_RO))
        .refused_in_cluster(|args| (stores(args, 6) > 1).then_some(Error::SYNTAX))
        .deprecated("6.2.0", "GEOSEARCH and GEOSEARCHSTORE with the BYRADIUS argument")
        .usage(
            "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] \
                [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]",
        )
        .about("geo", "3.2.0", "Finds or stores locations near a point"),
    write("georadiusbymember", -5, |writer, args, out| store(writer, args, Form::RadiusByMemberStore, out))
        .flags("denyoom movablekeys")
        .across(Across::Values)
        .keys(&[key(1, "RO access"), after("STORE", 5), after("STOREDIST", 5)])
        .reads_as(|args| (stores(args, 5) == 0).then_some(&GEORADIUSBYMEMBER_RO))
        .refused_in_cluster(|args| (stores(args, 5) > 1).then_some(Error::SYNTAX))
        .deprecated("6.2.0", "GEOSEARCH and GEOSEARCHSTORE with the BYRADIUS and FROMMEMBER arguments")
        .usage(
            "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] \
                [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]",
        )
        .about("geo", "3.2.0", "Finds or stores locations near a member"),
    GEORADIUS_RO,
    GEORADIUSBYMEMBER_RO,
];

/// The key after an option.
const fn after(word: &'static str, from: i8) -> KeySpec {
    KeySpec {
        begin: Begin::Keyword { word, from },
        find: Find::Range { last: 0, step: 1, limit: 0 },
        access: "OW update",
    }
}

/// How often the options STORE and STOREDIST stand among the arguments. The last one counts, but [`after`] finds the first.
fn stores(args: Args<'_>, from: usize) -> usize {
    let is_store =
        |word: &&&[u8]| word.eq_ignore_ascii_case(b"store") || word.eq_ignore_ascii_case(b"storedist");
    args.iter().skip(from).filter(is_store).count()
}

/// A longitude and a latitude in front of other arguments.
fn place<'a>(args: Args<'a>) -> Result<Point, Error> {
    let float = |text: &[u8]| double::parse(text).ok_or(Error::NOT_A_FLOAT);
    let place = Point { longitude: float(args[0])?, latitude: float(args[1])? };
    let Point { longitude, latitude } = place;
    let invalid =
        || Error::owned(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"));
    if place.is_valid() { Ok(place) } else { Err(invalid()) }
}

/// Metres in a unit.
fn unit(name: &[u8]) -> Result<f64, Error> {
    match name.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(Error::new("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

fn length(text: &[u8], error: &'static str) -> Result<f64, Error> {
    double::parse(text).ok_or(Error::new(error))
}

/// A radius and its unit: the circle, and the metres in the unit.
fn circle(radius: &[u8], name: &[u8]) -> Result<(Shape, f64), Error> {
    let radius = length(radius, "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err(Error::new("ERR radius cannot be negative"));
    }
    let unit = unit(name)?;
    Ok((Shape::Circle { radius: radius * unit }, unit))
}

fn rectangle(width: &[u8], height: &[u8], name: &[u8]) -> Result<(Shape, f64), Error> {
    let width = length(width, "ERR need numeric width")?;
    let height = length(height, "ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err(Error::new("ERR height or width cannot be negative"));
    }
    let unit = unit(name)?;
    Ok((Shape::Box { width: width * unit, height: height * unit }, unit))
}

fn geoadd(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (mut conditions, mut counts_changed, mut members) = (Conditions::default(), false, &args[2..]);
    while let [option, rest @ ..] = members {
        match option.to_ascii_lowercase().as_slice() {
            b"nx" => conditions.only_new = true,
            b"xx" => conditions.only_existing = true,
            b"ch" => counts_changed = true,
            _ => break,
        }
        members = rest;
    }
    let (members, rest) = members.as_chunks::<3>();
    if !rest.is_empty() || members.is_empty() || conditions.only_new && conditions.only_existing {
        return Err(Error::SYNTAX);
    }
    let scored = members.iter().map(|member| Ok((place(member)?.score(), member[2])));
    let scored: Vec<(f64, &[u8])> = scored.collect::<Result<_, Error>>()?;
    let key = writer.key(args[1]);
    let added = add(writer, key, conditions, &scored)?;
    out.count(added.new + if counts_changed { added.changed } else { 0 });
    Ok(())
}

fn geodist(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let unit = match &args[4..] {
        [] => 1.0,
        [name] => unit(name)?,
        _ => return Err(Error::SYNTAX),
    };
    let members = read_sorted_set(reader, args[1])?;
    let place = |member: &[u8]| members.score(member).map(Point::of_score);
    let rules = &reader.keyspace().rules;
    match place(args[2]).zip(place(args[3])) {
        Some((a, b)) => distance(rules, a.distance_at(rules.level, b) / unit, out),
        None => out.null(),
    }
    Ok(())
}

fn distance(rules: &Rules, distance: f64, out: &mut dyn Sink) {
    let distance = if rules.follows_8_6() { (distance * 1e4).round_ties_even() / 1e4 } else { distance };
    out.bulk(format!("{distance:.4}").as_bytes());
}

fn coordinates(rules: &Rules, place: Point, out: &mut dyn Sink) {
    out.array(2);
    for degrees in [place.longitude, place.latitude] {
        if rules.follows_8_6() {
            out.double(degrees);
        } else {
            let text = format!("{degrees:.17}");
            out.decimal(text.trim_end_matches('0').trim_end_matches('.'));
        }
    }
}

fn geohash(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let members = read_sorted_set(reader, args[1])?;
    out.array(args.len() - 2);
    for member in &args[2..] {
        let hash = members.score(member).map(|score| Point::of_score(score).geohash());
        out.bulk_or_null(hash.as_ref().map(<[u8; 11]>::as_slice));
    }
    Ok(())
}

fn geopos(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let members = read_sorted_set(reader, args[1])?;
    out.array(args.len() - 2);
    for member in &args[2..] {
        match members.score(member) {
            Some(score) => coordinates(&reader.keyspace().rules, Point::of_score(score), out),
            None => out.null_array(),
        }
    }
    Ok(())
}

/// The commands that search; their arguments differ.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Radius,
    RadiusStore,
    RadiusByMember,
    RadiusByMemberStore,
    Search,
    SearchStore,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Ascending,
    Descending,
}

/// The arguments of a search.
#[derive(Default)]
struct Search<'a> {
    centre: Option<Point>,
    shape: Option<Shape>,
    /// Metres in the unit of the shape; distances are returned in this unit.
    unit: f64,
    order: Option<Order>,
    /// Most results; 0 for all.
    count: usize,
    /// Whether any `count` results will do, not only the nearest.
    any: bool,
    with_distance: bool,
    with_hash: bool,
    with_coordinates: bool,
    /// The key for the result, and whether it gets distances instead of places.
    destination: Option<(&'a [u8], bool)>,
}

/// A result of a search.
struct Found<'a> {
    member: &'a [u8],
    score: f64,
    place: Point,
    /// In metres.
    distance: f64,
}

/// A search while its arguments are read.
struct Request<'a, 'm> {
    search: Search<'a>,
    form: Form,
    /// Without members, some arguments are not checked, as in Redis.
    members: Option<Scored<'m>>,
    is_around_member: Option<bool>,
}

impl<'a> Request<'a, '_> {
    const KEYWORDS: [Keyword<'a, Self>; 14] = [
        keyword("any", 0, |it, _| assign(&mut it.search.any, true)),
        keyword("asc", 0, |it, _| assign(&mut it.search.order, Order::Ascending)),
        keyword("bybox", 3, Self::within_box)
            .when(|it| it.has_area_options() && !matches!(it.search.shape, Some(Shape::Circle { .. }))),
        keyword("byradius", 2, Self::within_radius)
            .when(|it| it.has_area_options() && !matches!(it.search.shape, Some(Shape::Box { .. }))),
        keyword("count", 1, |it, count| {
            it.search.count = number::integer(count[0])?.try_into().unwrap_or(0);
            require(it.search.count > 0, "ERR COUNT must be > 0")
        }),
        keyword("desc", 0, |it, _| assign(&mut it.search.order, Order::Descending)),
        keyword("fromlonlat", 2, Self::around_point)
            .when(|it| it.has_area_options() && it.is_around_member != Some(true)),
        keyword("frommember", 1, Self::around_member)
            .when(|it| it.has_area_options() && it.is_around_member != Some(false)),
        keyword::<Self>("store", 1, |it, key| assign(&mut it.search.destination, (key[0], false)))
            .when(Self::has_key_options),
        keyword::<Self>("storedist", 1, |it, key| assign(&mut it.search.destination, (key[0], true)))
            .when(Self::has_key_options),
        keyword("storedist", 0, Self::store_distances).when(|it| it.form == Form::SearchStore),
        keyword("withcoord", 0, |it, _| assign(&mut it.search.with_coordinates, true)),
        keyword("withdist", 0, |it, _| assign(&mut it.search.with_distance, true)),
        keyword("withhash", 0, |it, _| assign(&mut it.search.with_hash, true)),
    ];

    fn has_area_options(&self) -> bool {
        matches!(self.form, Form::Search | Form::SearchStore)
    }

    fn has_key_options(&self) -> bool {
        matches!(self.form, Form::RadiusStore | Form::RadiusByMemberStore)
    }

    fn around_point(&mut self, coordinates: Args<'a>) -> Outcome {
        self.is_around_member = Some(false);
        assign(&mut self.search.centre, place(coordinates)?)
    }

    fn around_member(&mut self, member: Args<'a>) -> Outcome {
        self.is_around_member = Some(true);
        self.search.centre = self.members.and_then(|members| members.score(member[0])).map(Point::of_score);
        require(
            self.search.centre.is_some() || self.members.is_none(),
            "ERR could not decode requested zset member",
        )
    }

    fn within_radius(&mut self, values: Args<'a>) -> Outcome {
        self.within(circle(values[0], values[1])?)
    }

    fn within_box(&mut self, values: Args<'a>) -> Outcome {
        self.within(rectangle(values[0], values[1], values[2])?)
    }

    fn within(&mut self, (shape, unit): (Shape, f64)) -> Outcome {
        self.search.unit = unit;
        assign(&mut self.search.shape, shape)
    }

    fn store_distances(&mut self, _: Args<'a>) -> Outcome {
        self.search.destination = self.search.destination.map(|(key, _)| (key, true));
        Ok(())
    }

    /// Treats the arguments at fixed positions as options without keywords. Returns where the others begin.
    fn apply_positional(&mut self, args: Args<'a>) -> Result<usize, Error> {
        match self.form {
            Form::Search => Ok(2),
            Form::SearchStore => assign(&mut self.search.destination, (args[1], false)).and(Ok(3)),
            Form::Radius | Form::RadiusStore => {
                self.around_point(&args[2..]).and(self.within_radius(&args[4..])).and(Ok(6))
            }
            _ if self.members.is_none() => Ok(5),
            _ => self.around_member(&args[2..]).and(self.within_radius(&args[3..])).and(Ok(5)),
        }
    }

    fn finish(self, command: &[u8]) -> Result<Search<'a>, Error> {
        let missing = |options: &str| {
            Err(Error::quoting(&format!("ERR exactly one of {options} can be specified for "), command, ""))
        };
        let has_area_options = self.has_area_options();
        match self.search {
            Search { destination: Some(_), .. } if self.search.details() > 0 => {
                let name = if has_area_options { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
                Err(Error::owned(format!(
                    "ERR {name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
                )))
            }
            _ if has_area_options && self.is_around_member.is_none() => missing("FROMMEMBER or FROMLONLAT"),
            Search { shape: None, .. } if has_area_options => missing("BYRADIUS and BYBOX"),
            Search { count: 0, any: true, .. } => {
                Err(Error::new("ERR the ANY argument requires COUNT argument"))
            }
            nearest @ Search { count: 1.., any: false, order: None, .. } => {
                Ok(Search { order: Some(Order::Ascending), ..nearest })
            }
            search => Ok(search),
        }
    }
}

impl<'a> Search<'a> {
    fn parse(args: Args<'a>, form: Form, members: Option<Scored<'_>>) -> Result<Search<'a>, Error> {
        let mut request = Request { search: Search::default(), form, members, is_around_member: None };
        let options = &args[request.apply_positional(args)?..];
        apply_all(&Request::KEYWORDS, request, options)?.finish(args[0])
    }

    /// The number of values that a result has beside its name.
    fn details(&self) -> usize {
        [self.with_distance, self.with_hash, self.with_coordinates].map(usize::from).iter().sum()
    }

    /// The results in their order.
    fn run<'m>(&self, reader: &Reader<'_>, members: Scored<'m>) -> Result<Vec<Found<'m>>, Error> {
        let Some((centre, shape)) = self.centre.zip(self.shape) else { return Ok(Vec::new()) };
        let area = Area { centre, shape };
        let inside = |(member, score): (&'m [u8], f64)| {
            let place = Point::of_score(score);
            let distance = area.distance_inside(reader.keyspace().rules.level, place)?;
            Some(Found { member, score, place, distance })
        };
        let in_range = area.scores().into_iter().flat_map(|range| {
            members.iter(members.below(range.start, false)).take_while(move |(_, score)| *score < range.end)
        });
        let most = if self.any { self.count } else { usize::MAX };
        // The vector is copied when it grows, and sorting needs a buffer.
        let match_bytes = 3 * FOUND_BYTES;
        let capacity = reader.keyspace().result_bytes() / match_bytes;
        let mut found = Vec::new();
        let mut matches = 0;
        for one in in_range.filter_map(inside).take(most) {
            matches += 1;
            if found.len() == capacity {
                if self.count == 0 || self.count > capacity / 2 {
                    return Err(Error::OVER_SERVER_MEMORY);
                }
                self.keep_best(&mut found, true);
            }
            reader.keyspace().hold((found.len() + 1) * match_bytes)?;
            found.push(one);
        }
        // Redis's order of ties needs all matches at once. The result must not depend on the budget, which the target of a slot
        // migration does not know.
        let always_fits = matches <= SCRATCH_BYTES / match_bytes as u64;
        self.keep_best(&mut found, !(always_fits && reader.keyspace().rules.follows_8_6()));
        found.shrink_to_fit();
        Ok(found)
    }

    /// Applies the order and COUNT. With `is_stable`, equal distances stay in their order.
    fn keep_best(&self, found: &mut Vec<Found<'_>>, is_stable: bool) {
        let compare = |a: &Found<'_>, b: &Found<'_>| match self.order {
            Some(Order::Descending) => b.distance.total_cmp(&a.distance),
            _ => a.distance.total_cmp(&b.distance),
        };
        match self.order {
            Some(_) if !is_stable && (1..found.len()).contains(&self.count) => {
                sort_first(found, self.count, compare)
            }
            Some(_) => found.sort_by(compare),
            None => {}
        }
        if self.count > 0 {
            found.truncate(self.count);
        }
    }

    fn reply(&self, rules: &Rules, found: &[Found<'_>], out: &mut dyn Sink) {
        let details = self.details();
        out.array(found.len());
        for one in found {
            if details > 0 {
                out.array(1 + details);
            }
            out.bulk(one.member);
            if self.with_distance {
                distance(rules, one.distance / self.unit, out);
            }
            if self.with_hash {
                out.int(one.score as i64);
            }
            if self.with_coordinates {
                coordinates(rules, one.place, out);
            }
        }
    }
}

/// The memory of one result.
const FOUND_BYTES: usize = charge::<Found<'_>>(48);

fn show(reader: &Reader<'_>, args: Args<'_>, form: Form, out: &mut dyn Sink) -> Outcome {
    let members = of_record(reader.get(args[1]))?;
    let search = Search::parse(args, form, members)?;
    search.reply(&reader.keyspace().rules, &search.run(reader, members.unwrap_or_default())?, out);
    Ok(())
}

fn store(writer: &mut Writer<'_>, args: Args<'_>, form: Form, out: &mut dyn Sink) -> Outcome {
    let source = if form == Form::SearchStore { args[2] } else { args[1] };
    let form_of_command = form;
    let (destination, len, (form, data)) = {
        let reader = writer.reader();
        let members = of_record(reader.get(source))?;
        let search = Search::parse(args, form, members)?;
        let found = search.run(&reader, members.unwrap_or_default())?;
        let Some((destination, has_distances)) = search.destination else {
            search.reply(&reader.keyspace().rules, &found, out);
            return Ok(());
        };
        let lens = found.iter().map(|one| one.member.len());
        writer.admit_collection(
            destination,
            crate::value::Encoding::SortedSet,
            lens,
            found.len() * FOUND_BYTES,
        )?;
        let score = |one: &Found<'_>| if has_distances { one.distance / search.unit } else { one.score };
        let entries = found.iter().map(|one| (one.member, score(one)));
        (destination, found.len(), sorted_set::build(entries, writer.rules()))
    };
    let key = writer.key(destination);
    let event = if form_of_command == Form::SearchStore { "geosearchstore" } else { "georadiusstore" };
    writer.named(event).put_result(key, form, data);
    out.count(len);
    Ok(())
}
