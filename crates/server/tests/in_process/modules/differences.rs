//! The lines of each recording that differ. `docs/reference/compatibility.md` lists their kinds.

/// Each kind of difference, with its line numbers. These lines must differ in both protocols.
pub(super) type Differences = [(&'static str, &'static [usize])];

pub(super) const TIME_SERIES: &Differences = &[
    (
        "COMMAND INFO shows the flags and categories that ACL rules use",
        &[2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22],
    ),
    ("more notations of numbers are accepted", &[217, 218, 219, 220, 221]),
    ("BUCKETTIMESTAMP accepts low and high", &[455, 456, 457, 458]),
    ("TS.DEL may reach beyond the retention of a source", &[812, 813, 814]),
    ("TS.MRANGE has a higher arity", &[865]),
    ("options may follow FILTER", &[874, 875, 900, 901]),
];

pub(super) const JSON: &Differences = &[
    ("JSON.MGET declares all its keys", &[14]),
    ("a negative index before the start of an array does not overwrite the first element", &[639]),
];

pub(super) const PROBABILISTIC: &Differences = &[
    ("CF.COMPACT is a write", &[15]),
    ("CMS.MERGE declares its source keys", &[31]),
    ("reads do not compress a t-digest, which TDIGEST.INFO shows", &[676, 690, 704, 718, 789, 803, 816]),
];

pub(super) const IMPORT_7_4: &Differences = &[(
    "TS.INFO shows the default duplicate policy where RedisTimeSeries 1.12 shows none",
    &[80, 84, 92, 96, 100, 104, 108, 112, 116, 124, 128, 132, 136, 140, 144, 148, 152, 299, 305],
)];
