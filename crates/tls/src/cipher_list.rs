//! OpenSSL's cipher lists, such as `HIGH:!aNULL`, applied to the supported TLS 1.2 suites.

use crate::files::TlsError;

/// The suites that a list selects from `supported`, by preference. As in OpenSSL, unknown words match nothing.
pub(crate) fn select<'a>(list: &str, supported: &[&'a str]) -> Result<Vec<&'a str>, TlsError> {
    let mut allowed = supported.to_vec();
    let mut selected: Vec<&str> = Vec::new();
    for rule in list.split([':', ',', ';', ' ']) {
        let words = rule.strip_prefix(['!', '-', '+']).unwrap_or(rule);
        let applies = |suite: &&str| words.split('+').all(|word| matches(word, suite));
        match rule.as_bytes() {
            b"@STRENGTH" => selected.sort_by_key(|suite| matches("AES128", suite)),
            _ if rule.contains('@') => return Err(TlsError(format!("unsupported cipher rule {rule:?}"))),
            [b'!', ..] => {
                allowed.retain(|suite| !applies(suite));
                selected.retain(|suite| !applies(suite));
            }
            [b'-', ..] => selected.retain(|suite| !applies(suite)),
            [b'+', ..] => selected.sort_by_key(applies),
            _ => {
                for suite in &allowed {
                    if applies(suite) && !selected.contains(suite) {
                        selected.push(suite);
                    }
                }
            }
        }
    }
    // Without a selection, all TLS 1.2 suites stay enabled. So only TLS 1.3 names may select none.
    let has_rules =
        list.split(':').any(|rule| !(rule.is_empty() || is_tls_1_3(rule) && selected.contains(&rule)));
    if has_rules && selected.iter().copied().all(is_tls_1_3) {
        return Err(unsupported(list, supported));
    }
    Ok(selected)
}

pub(crate) fn unsupported(name: &str, supported: &[&str]) -> TlsError {
    TlsError(format!("unsupported cipher suite {name:?}: expected one of {}", supported.join(":")))
}

fn is_tls_1_3(suite: &str) -> bool {
    suite.starts_with("TLS_")
}

fn matches(word: &str, suite: &str) -> bool {
    let part = match word {
        "ALL" | "DEFAULT" | "HIGH" | "TLSv1.2" | "ECDH" | "ECDHE" | "EECDH" | "kECDHE" | "kEECDH" => "ECDHE",
        "aRSA" => "RSA",
        "aECDSA" | "ECDSA" => "ECDSA",
        "AES" | "AESGCM" | "FIPS" => "AES",
        "AES128" | "AES256" | "CHACHA20" => word,
        _ => return word == suite,
    };
    !is_tls_1_3(suite) && suite.contains(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUITES: [&str; 7] = [
        "ECDHE-ECDSA-AES256-GCM-SHA384",
        "ECDHE-RSA-AES256-GCM-SHA384",
        "ECDHE-ECDSA-CHACHA20-POLY1305",
        "ECDHE-RSA-CHACHA20-POLY1305",
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        "ECDHE-RSA-AES128-GCM-SHA256",
        "TLS_AES_128_GCM_SHA256",
    ];

    /// The expected suites are from `openssl ciphers`.
    #[test]
    fn lists_select_as_in_openssl() {
        for (list, expected) in [
            ("DEFAULT:!MEDIUM", &[0, 1, 2, 3, 4, 5][..]),
            ("HIGH:!aNULL:!MD5:!RSA:!SHA256", &[0, 1, 2, 3, 4, 5]),
            ("EECDH+AESGCM+aRSA, CHACHA20", &[1, 5, 2, 3]),
            ("!AES128:ALL:-ECDSA:AES256", &[1, 3, 0]),
            ("ALL:+AES256", &[2, 3, 4, 5, 0, 1]),
            ("AES128:CHACHA20:@STRENGTH", &[2, 3, 4, 5]),
            ("DHE-RSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256", &[5]),
        ] {
            let expected = Vec::from_iter(expected.iter().map(|index: &usize| SUITES[*index]));
            assert_eq!(select(list, &SUITES).unwrap(), expected, "{list}");
        }
    }

    #[test]
    fn a_list_that_cannot_be_honoured_is_rejected() {
        for list in ["RC4", "!AES", "ALL:!ECDHE", "TLS_AES_128_GCM_SHA256:!ALL", "DEFAULT@SECLEVEL=4"] {
            assert!(select(list, &SUITES).is_err(), "{list}");
        }
        assert!(select("", &SUITES).unwrap().is_empty());
        assert_eq!(select(SUITES[6], &SUITES).unwrap(), [SUITES[6]]);
    }
}
