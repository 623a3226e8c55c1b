//! Seeded inputs for the libraries, valid and invalid.

/// A script and its `ARGV`.
pub(crate) struct Case {
    pub(crate) source: Vec<u8>,
    pub(crate) arguments: Vec<Vec<u8>>,
}

impl Case {
    /// A script that returns the memory that `body` was charged, and its results or error.
    pub(crate) fn of(body: &str, arguments: impl IntoIterator<Item = impl Into<Vec<u8>>>) -> Case {
        let source = format!(
            "local function body(a, b, c, d) {body} end local results = {{pcall(body, unpack(ARGV))}}
            return {{collectgarbage('count') * 1024, cmsgpack.pack(results)}}"
        );
        Case { source: source.into(), arguments: arguments.into_iter().map(Into::into).collect() }
    }
}

/// A linear congruential generator, which no update of a dependency can change.
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % limit
    }

    /// One of the alternatives between bars.
    pub(crate) fn pick<'a>(&mut self, choices: &'a str) -> &'a str {
        choices.split('|').nth(self.below(choices.matches('|').count() + 1)).unwrap()
    }

    fn several(&mut self, most: usize, choices: &str) -> String {
        (0..self.below(most + 1)).map(|_| self.pick(choices)).collect()
    }

    /// In one of three cases, replaces a few bytes with one of the `flaws`.
    pub(crate) fn damage(&mut self, text: String, flaws: &str) -> Vec<u8> {
        let mut text = text.into_bytes();
        if self.below(3) == 0 {
            let start = self.below(text.len() + 1);
            let end = text.len().min(start + [0, 0, 1, 2, 5, 1000][self.below(6)]);
            text.splice(start..end, self.pick(flaws).bytes());
        }
        text
    }

    fn bytes(&mut self, most: usize, common: &[u8]) -> Vec<u8> {
        (0..self.below(most + 1))
            .map(|_| common.get(self.below(common.len() * 5 / 4)).copied().unwrap_or(self.below(256) as u8))
            .collect()
    }

    fn scalars(&mut self) -> Vec<Vec<u8>> {
        let scalars = "0|1|2|3|-1|65|127|128|255|256|-129|0.5|-2.75|65537|1e10|-1e18|1e19|1e300|inf|nan||abc|a\0b|\"\\\r\n";
        (0..self.below(7))
            .map(|_| {
                self.pick(scalars).repeat(if self.below(20) == 0 { 32 + self.below(4) } else { 1 }).into()
            })
            .collect()
    }
}

pub(crate) fn pattern(dice: &mut Dice) -> Case {
    let body = dice.pick(
        "return a:find(b)|return a:match(b)|return a:find(b, d)|return a:gsub(b, c)|return a:gsub(b, c, d)\
        |return a:gsub(b, {a = 'A', b = false, 7, ab = {}, [''] = true})|return a:gsub(b, function(x, y) return y end)\
        |return string.gsub(112, b, function(x) collectgarbage() return d == '1' and x end)\
        |local all = {} for x, y in a:gmatch(b) do all[#all + 1] = {x, y} end return all",
    );
    let mut pattern = dice.pick("|||^").to_owned();
    for _ in 0..dice.below(5) {
        let set =
            format!("[{}{}]", dice.pick("|^"), dice.several(5, "a|b|a-c|%w|%S|-|]|%]|%%|#-%%|^|0-9|%z"));
        let class = match dice.below(4) {
            0 => set.clone(),
            1 => format!("%{}", dice.pick("a|A|c|C|d|D|l|L|p|P|s|S|u|U|w|W|x|X|z|Z|(|%|g|B")),
            _ => dice.pick("a|b|.|.|1| |$").to_owned(),
        };
        let item = class + dice.pick("||*|+|-|?");
        pattern += &match dice.below(8) {
            0 | 1 => format!("({item})"),
            2 => dice.pick("()|%1|%2|%b()|%baa|((a?).)").to_owned(),
            3 => format!("%f{set}"),
            _ => item,
        };
    }
    if dice.below(30) == 0 {
        pattern
            .insert_str(0, &dice.pick("x*|()|(x-)").repeat([7, 12, 31, 198][dice.below(4)] + dice.below(3)));
    }
    let pattern = dice.damage(pattern, "$|(|)|%|[|]|%b|%f|%0|\0|*");
    let template = dice.several(4, "%0|%1|%2|%%|%|x|literal").into();
    Case::of(body, [dice.bytes(24, b"aaaabb1 ()]%-B\0"), pattern, template, dice.pick("0|1|2|-3|99").into()])
}

pub(crate) fn format(dice: &mut Dice) -> Case {
    let mut template = String::new();
    for _ in 0..dice.below(4) {
        template += dice.pick("%|%|text %|%%%");
        template += &dice.several(3, "-|+| |#|0");
        template += dice.pick("|||1|12|99|.|.0|.3|8.2|20.17");
        template += dice.pick("c|d|i|o|u|x|X|e|E|f|g|G|q|s|s|s");
    }
    let template = dice.damage(template, "%|----|123|.|\0|y|");
    Case::of("return string.format(unpack(ARGV))", [template].into_iter().chain(dice.scalars()))
}

pub(crate) fn structure(dice: &mut Dice) -> Case {
    let layout =
        dice.several(6, "b|B|h|H|i|I|l|L|T|f|d|x|s|c|c2|c0|Bc0|i0|i3|I5|i6|i7|i9|I32|<|>|>| |!|!|!2|!4|!16");
    let layout = dice.damage(layout, "z|=|3|i33|!3|!0|2147483648|c2147483647|\0");
    match dice.below(5) {
        0 => Case::of("return struct.size(a)", [layout]),
        1 | 2 => Case::of("return struct.pack(unpack(ARGV))", [layout].into_iter().chain(dice.scalars())),
        _ => Case::of(
            "return struct.unpack(a, b, c)",
            [layout, dice.bytes(50, b"\0\x01\x02\x80\xff"), dice.pick("1|1|1|2|3|0|40").into()],
        ),
    }
}

fn json_text(dice: &mut Dice, depth: usize) -> String {
    let string = |dice: &mut Dice| {
        format!(
            "\"{}\"",
            dice.several(3, r#"k|word|é|/|\n|\b\f\r\t|\"|\\|\/|\u0000|\u007F|\u20ac|\ud83d\uDE00"#)
        )
    };
    let count = dice.below(4);
    let text = match dice.below(if depth == 0 { 2 } else { 5 }) {
        0 => dice
            .pick("null|true|false|0|-0|12|-1.5|1e3|1e999|0.12345678901234567|+1|012|-0x1f|Inf|-inf|nan|-.5")
            .to_owned(),
        1 => string(dice),
        2 => format!(
            "{{{}}}",
            (0..count)
                .map(|_| string(dice) + ":" + &json_text(dice, depth - 1))
                .collect::<Vec<_>>()
                .join(",")
        ),
        _ => format!("[{}]", (0..count).map(|_| json_text(dice, depth - 1)).collect::<Vec<_>>().join(",")),
    };
    text + dice.pick("||| |\r\n\t  ")
}

pub(crate) fn json(dice: &mut Dice) -> Case {
    let setting = dice.pick(
        "encode_keep_buffer()|decode_invalid_numbers(false)|encode_invalid_numbers(true)|encode_invalid_numbers('null')\
        |decode_max_depth(2)|encode_max_depth(2)|encode_number_precision(3)|decode_array_with_array_mt(true)\
        |encode_sparse_array(true)|encode_sparse_array(false, 0)|encode_sparse_array(false, 3, 1)",
    );
    let change = dice.pick("|||t[b + 0] = 1|t[b + 0] = 1|t[1] = nil|t[true] = 1|t.f = type");
    let text = json_text(dice, 3);
    let text = dice.damage(text, "|,|:|[|]|{|}|\"|\\|\\u12|\\ud800|\\udc00|\0|-|+|x|1");
    let body = format!(
        "cjson.{setting} local t = cjson.decode(a) if type(t) == 'table' then {change} end return t, pcall(cjson.encode, t)"
    );
    Case::of(&body, [text, dice.pick("0|1.5|3|6|7|10|11|40|inf").into()])
}

pub(crate) fn msgpack(dice: &mut Dice) -> Case {
    let call = dice.pick("unpack(a)|unpack_one(a)|unpack_one(a, b)|unpack_limit(a, b)|unpack_limit(a, b, c)");
    let data = match dice.below(500) {
        0 => vec![1; 7999 + dice.below(3)],
        _ => dice.bytes(12, b"\0\x01\x02\x03\x7f\x81\x90\x92\xa1\xa2\xc0\xc3\xca\xcc\xd1\xd9\xdc\xff"),
    };
    let [first, second] = [(); 2].map(|()| dice.pick("0|0|1|1|2|3|5|-1|8000|9000|4294967297|x").into());
    Case::of(&format!("return cmsgpack.{call}"), [data, first, second])
}

/// Growth, length and order of tables with holes. Huge ones are not shifted, which would only exhaust the budget.
pub(crate) fn table(dice: &mut Dice) -> Case {
    let start = dice.pick("{}|{1, nil, 3, nil}|{x = 1, y = 2, z = 3}|{b:byte(1, -1)}|{} for i = #b + 20, 0, -1 do t[2^i] = i end");
    let body = format!(
        "local t = {start} local seen = {{}} for i = 2, #a, 2 do local op, n = #t < 1000 and a:byte(i - 1) % 8 or 0, a:byte(i)
        if op == 0 then t[n] = nil elseif op == 1 then t[n / 2] = i elseif op == 2 then table.insert(t, n - 2, i)
        elseif op == 3 then table.insert(t, i) elseif op == 4 then seen[#seen + 1] = table.remove(t, n < 12 and n or nil)
        else t[n] = i end seen[#seen + 1] = #t end for key in pairs(t) do seen[#seen + 1] = key end return seen"
    );
    Case::of(&body, [dice.bytes(50, &Vec::from_iter(0..18)), dice.bytes(20, b"x")])
}

pub(crate) fn sort(dice: &mut Dice) -> Case {
    let order = dice.pick(
        "return x < y|return x % 4 > y % 4|return x <= y|return true|return b:byte(calls) == 0\
        |t[b:byte(calls) or 0] = calls return x < y|if calls == #b then t[2] = nil end return x < y",
    );
    let body = format!(
        "local t, calls, trace = {{a:byte(1, -1)}}, 0, 0 local function order(x, y) calls = calls + 1
        trace = (trace * 31 + (x or -1) * 7 + (y or -1) + (t[calls % 8] or 0)) % 1000003 {order} end
        return {{pcall(table.sort, t, #b > 3 and order or nil)}}, t, trace"
    );
    Case::of(&body, [dice.bytes(16, &Vec::from_iter(0..12)), dice.bytes(40, b"\0\0\0\x02\x05")])
}
