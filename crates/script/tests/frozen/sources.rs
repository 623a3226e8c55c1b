//! Seeded sources that cover the grammar and the compiler's limits, with line breaks anywhere. Many fail when they run.

use crate::inputs::{Case, Dice};

/// The alternatives for a symbol. The first ones do not nest.
fn alternatives(symbol: &str) -> Option<[&'static str; 2]> {
    Some(match symbol {
        "BLOCK" => ["|DO", "DO|DO DO|DO ; DO DO|DO return|DO return LIST ;|return CALL"],
        "BODY" => [
            "break|DO",
            "BLOCK|BLOCK|DO break|DO if X then DO break end DO|local a = X f = function ( ) return a end DO",
        ],
        "DO" => [
            "local NAME|NAME = X|f ( X )",
            "local NAMES|local NAMES = LIST|PLACE = X|PLACE , PLACE = LIST|t [ a ] , t . x , a , t = LIST|CALL|do BLOCK end\
            |if X then BLOCK end|if X then BLOCK else BLOCK end|if X then BLOCK elseif X then BLOCK elseif X then BLOCK end\
            |while X do BODY end|repeat BODY until X|for NAME = X , X do BODY end|for NAME = 1 , 3 , X do BODY end\
            |for NAMES in LIST do BODY end|for NAMES in pairs ( t ) do BODY end|local function NAME FUNCTION\
            |function NAME FUNCTION|function t . x FUNCTION|function t . t : f FUNCTION|f ( pcall ( function FUNCTION ) )",
        ],
        "FUNCTION" => [
            "( ... ) return arg end",
            "( ) BLOCK end|( NAMES ) BLOCK end|( ... ) BLOCK end|( a , ... ) BLOCK end",
        ],
        "NAME" => ["a|b|c", "a|a|b|b|c|c|t|arg|self|string"],
        "NAMES" => ["NAME", "NAME|NAME , NAMES"],
        "LIST" => ["X", "X|X|X , LIST|X , LIST|CALL"],
        "PLACE" => ["NAME", "NAME|NAME|PATH . x|PATH [ X ]|t [ NAME ]|string . len"],
        "PATH" => ["t", "t|t|t|f|t . t|PLACE|CALL|( X )"],
        "CALL" => [
            "f ( )",
            "f ( LIST )|PATH ( LIST )|PATH : f ( LIST )|f 'x'|f { ENTRIES }|t : f [[x]]|math . max ( LIST )",
        ],
        "ENTRIES" => ["|X", "X|CALL|X , ENTRIES|NAME = X ; ENTRIES|[ X ] = X , ENTRIES"],
        "OP" => ["+|==|and|or", "+|-|*|/|%|^|..|..|==|~=|<|<=|>|>="],
        "X" => [
            "a|b|c|a|b|c|nil|true|false|0|1|2.5|1e309|'x'|'7'|t . x|type",
            "a|b|1|0|nil|'x'|...|X OP X|X OP X|X OP X|X OP X|X and X|X or X|( X and X or X )|not X|not ( X )|- X|# X|( X )\
            |PLACE|CALL|{ ENTRIES }|function FUNCTION",
        ],
        _ => return None,
    })
}

fn expand(dice: &mut Dice, symbols: &str, depth: usize, out: &mut String) {
    for symbol in symbols.split_whitespace() {
        if let Some(alternatives) = alternatives(symbol) {
            let chosen = dice.pick(alternatives[depth.min(1)]);
            expand(dice, chosen, depth.saturating_sub(1), out);
        } else {
            out.push(if dice.below(if symbol == "(" { 200 } else { 5 }) == 0 { '\n' } else { ' ' });
            out.push_str(symbol);
        }
    }
}

/// Symbols that come close to a limit, on either side.
fn near_limit(dice: &mut Dice) -> String {
    let extra = dice.below(12);
    let many = |count: usize, symbols: &str| -> String {
        (10..10 + count + extra).map(|n| symbols.replace('@', &n.to_string())).collect()
    };
    match dice.below(10) {
        0 => format!("local {} v BLOCK", many(186, "v@ , ")),
        1 => format!("f ( {} LIST )", many(234, "a , ")),
        2 | 3 => format!("c = {{ {} }} DO BLOCK", many(242, "@ , ")),
        4 => format!(
            "return # {{ {} ENTRIES }}",
            many([10, 44, 94][dice.below(3)], dice.pick("a , |nil , |k@ = 1 , "))
        ),
        5 => format!("{} BLOCK {}", many(186, "do "), many(186, "end ")),
        6 => format!("return {} X", many(188, dice.pick("not |a .. |2 ^ "))),
        7 => format!("{} PLACE = LIST", many(190, dice.pick("a , |t [ 1 ] , "))),
        8 => format!(
            "local {0} v return function ( ) f ( X , function ( ) return {0} X end ) end",
            many(53, "v@ , ")
        ),
        _ => format!(
            "c = {{ {} }} local {} v f ( {} LIST )",
            many(250, "@ , "),
            many(180, "v@ , "),
            many(48, "a , ")
        ),
    }
}

fn source(dice: &mut Dice) -> Vec<u8> {
    const VARIABLES: &str =
        "local a, b, c = 1, '2' local function f(...) return ... end local t = {3, x = 4, f = f} t.t = t";
    let symbols = match dice.below(30) {
        0 => near_limit(dice),
        _ => dice.pick("BLOCK|DO DO return a , b , c|return LIST").to_owned(),
    };
    let mut source = String::new();
    let depth = 2 + dice.below(6);
    expand(dice, &symbols, depth, &mut source);
    let source = dice.damage(
        source,
        "| |,|=|(|)|{|}|[|]|.|:|'|1x|\0| end | break | ... | for | local | function | until ",
    );
    [if dice.below(8) == 0 { b"" } else { VARIABLES.as_bytes() }, &source].concat()
}

pub(crate) fn script(dice: &mut Dice) -> Case {
    Case { source: source(dice), arguments: Vec::new() }
}

/// Compiles a source under a name of some length, and dumps it.
pub(crate) fn chunk(dice: &mut Dice) -> Case {
    let name = dice.pick("|=|@").to_owned() + &"0123456789".repeat(9)[..dice.below(90)];
    let body = "local f, message = loadstring(a, b) return message or string.dump(f)";
    Case::of(body, [source(dice), dice.damage(name, "\n|\r|\0")])
}
