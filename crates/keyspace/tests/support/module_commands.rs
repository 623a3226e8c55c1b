//! Random commands on JSON documents and probabilistic values. Most of them succeed.

use super::generated::{Generator, ODD};
use kvorum_keyspace::Command;
use kvorum_testkit::random::Random;

const GROUPS: [&str; 6] = ["json", "bloom", "cuckoo", "cms", "topk", "tdigest"];

/// A key for each of the [`GROUPS`], and one for copies.
pub const KEYS: &[&[u8]] = &[b"j", b"b", b"c", b"m", b"k", b"t", b"x"];

/// Commands that create the [`KEYS`]. The values are small, so that they scale, collide and compress often.
pub const CREATIONS: [&str; 6] = [
    r#"JSON.SET j $ {"n":1,"s":"","on":true,"a":[1],"o":{}} NX"#,
    "BF.RESERVE b 0.01 4 EXPANSION 30",
    "CF.RESERVE c 8 EXPANSION 32",
    "CMS.INITBYDIM m 8 2",
    "TOPK.RESERVE k 3 2 2 0.5",
    "TDIGEST.CREATE t COMPRESSION 5",
];

/// `#` is a number, `~` a text of up to 300 bytes, and `K` any key.
const TEMPLATES: &str = r#"JSON.SET j $.o.m# "~"; JSON.SET j $.a [#,"~",{"n":#}]; JSON.MSET j $.n # x $ ["~"]; JSON.MSET j $.n # j $.s "~";
    JSON.MERGE j $.o {"m#":null,"p":["~"]}; JSON.DEL j $.o.*; JSON.DEL x $[0]; JSON.FORGET j $.a[0]; JSON.CLEAR j $.a;
    JSON.NUMINCRBY j $..n 0.#; JSON.NUMMULTBY j $..n 0.#; JSON.NUMPOWBY j $.n 2; JSON.TOGGLE j $.on; JSON.STRAPPEND j $..* "~";
    JSON.ARRAPPEND j $.a "~" #; JSON.ARRINSERT j $.a 0 #; JSON.ARRPOP j $.a; JSON.ARRTRIM j $.a 1 3; JSON.GET j $..*; JSON.MGET j x $.n;
    BF.ADD b #; BF.MADD b # # #~ #~ #~ #~ #~ #~; BF.INSERT b ITEMS #~ #~ #~ #~; BF.MEXISTS b # #;
    CF.ADD c #; CF.ADDNX c #; CF.INSERT c ITEMS # # 1 1 1; CF.INSERTNX c ITEMS # #; CF.DEL c 1; CF.COMPACT c;
    CMS.INITBYPROB x 0.5 0.1; CMS.INCRBY m # # # #; CMS.MERGE m 2 m m WEIGHTS 1 2; CMS.QUERY m #;
    TOPK.ADD k # # ~; TOPK.INCRBY k # 3 # 7; TOPK.LIST k WITHCOUNT;
    TDIGEST.ADD t # #.# # # # # # # # # # #; TDIGEST.ADD t #; TDIGEST.MERGE t 1 t; TDIGEST.MERGE x 2 t t; TDIGEST.RESET K; TDIGEST.QUANTILE t 0.#;
    COPY K x REPLACE; DEL x; DEL x; PEXPIRE K #00; PERSIST K; DUMP K; MEMORY USAGE K"#;

/// Whether a command belongs to JSON or to a probabilistic type.
pub fn has(row: &Command) -> bool {
    GROUPS.contains(&row.group)
}

pub struct ModuleCommands {
    random: Random,
    templates: Vec<&'static str>,
    from_usage: Generator,
}

impl ModuleCommands {
    pub fn new(seed: u64) -> ModuleCommands {
        ModuleCommands {
            random: Random::new(seed),
            templates: TEMPLATES.split(';').map(str::trim).chain(CREATIONS).collect(),
            from_usage: Generator::odd(seed, KEYS, &GROUPS),
        }
    }

    pub fn command(&mut self) -> Vec<Vec<u8>> {
        if self.random.chance(25) {
            return self.from_usage.command();
        }
        let index = self.below(self.templates.len());
        let template = self.templates[index];
        let mut words: Vec<_> = template.split(' ').map(|word| self.word(word)).collect();
        if words.len() > 2 && self.random.chance(15) {
            let index = 2 + self.below(words.len() - 2);
            words[index] = ODD[self.below(ODD.len())].into();
        }
        words
    }

    fn word(&mut self, template: &str) -> Vec<u8> {
        if template == "K" {
            return KEYS[self.below(KEYS.len())].to_vec();
        }
        let expand = |character| match character {
            '#' => self.below(40).to_string(),
            '~' => "x".repeat(self.below(300)),
            other => other.to_string(),
        };
        template.chars().map(expand).collect::<String>().into_bytes()
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound as u64) as usize
    }
}
