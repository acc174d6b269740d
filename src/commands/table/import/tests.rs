use super::*;
use crate::cli::objects::Quotes;

/// The objects of a file, each as `key=value`, or the message.
fn read(file: &[u8], layout: &FileLayout) -> Result<Vec<String>, String> {
    let mut all = Vec::new();
    let result = for_each_object(file, layout, |_, Object { key, value }, _| {
        all.push(String::from_utf8([key, b"=".to_vec(), value.unwrap()].concat()).unwrap());
        Ok(())
    });
    result.map(|_| all).map_err(|error| error.to_string())
}

fn by_id() -> FileLayout {
    FileLayout {
        key: Some("ID".to_owned()),
        json_columns: vec!["n".to_owned()],
        ..Default::default()
    }
}

#[test]
fn csv_gives_the_same_objects_however_a_spreadsheet_saves_it() {
    let plain = "id,name,n\n007,\"Zoë \"\"Z\"\"\",1.50\nb,,TRUE\n";
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let files = [
        plain.into(),
        plain.trim_end().into(),
        format!("\u{feff}{}\r\n,,\r\n", plain.replace('\n', "\r\n")).into(),
        plain.replace('\n', "\r").replace(',', ";").into(),
        format!("sep=;\n{}", plain.replace(',', ";").replace('\n', ";\n")).into(),
        utf16(&format!("\u{feff}{}", plain.replace(',', "\t"))),
        plain.replace(",\"", ", \"").replace("\",", "\" ,").into(),
        ",id,name,n\n0,007,\"Zoë \"\"Z\"\"\",1.50\n\"1\",b,,TRUE\n".into(),
    ];

    let expected =
        [r#"007={"id":"007","name":"Zoë \"Z\"","n":1.50}"#, r#"b={"id":"b","name":"","n":true}"#];
    for file in files {
        assert_eq!(read(&file, &by_id()).unwrap(), expected, "{}", file.escape_ascii());
    }

    let gzip = b"\x1f\x8b\x08\x00\n".to_vec();
    for (file, words) in [
        (utf16(plain), "utf-16le"),
        (gzip, "unpack"),
        (b"id,name,n\na,x,1\n\x1a".to_vec(), "Ctrl-Z"),
    ] {
        let error = format!("{:?}", read(&file, &by_id()).unwrap_err());
        assert!(error.contains(words), "{error}");
    }

    let (value, encoding) = (Some("v".to_owned()), Some("windows-1252".to_owned()));
    let layout = FileLayout { value, encoding, ..Default::default() };
    assert_eq!(read(b"key,v\na,\"\x80\r\n,\"", &layout).unwrap(), ["a=€\r\n,"]);
}

#[test]
fn a_bad_row_names_its_line_whatever_ends_the_lines() {
    let rows: [(&[u8], &str); 9] = [
        (b"b,2", "the row has 2 cells"),
        (b"b,x,2,3", "the row has 4 cells"),
        (b",x,2", "the row has no key"),
        (b"b,x,1 000", "\"1 000\" in the column \"n\" is not JSON"),
        (b"b,x,\"2", "a quote is opened"),
        (b"b,\"x\" y,2", "cell 2 begins with a quote, and goes on after"),
        (b"b,\"x \\\"y\\\"\",2", "cell 2 begins with a quote"),
        (b"b,\xe9,2", "the text is not UTF-8"),
        (b"id,name,n", "the row repeats the names"),
    ];
    for end in ["\n", "\r\n", "\r"] {
        for (row, why) in rows {
            let lines: [&[u8]; 6] = [b"id,name,n", b"a,\"two", b"lines\",1", b"", row, b"c,x,3"];
            let error = read(&lines.join(end.as_bytes()), &by_id()).unwrap_err();
            assert!(error.starts_with(&format!("line 5: {why}")), "{end:?}: {error}");
        }
    }
}

#[test]
fn stray_quotes_join_no_rows() {
    let with = |quotes| FileLayout { value: Some("v".to_owned()), quotes, ..Default::default() };
    let (opened, closed) = (b"key\tv\na\t\"x\nb\ty\nc\t\"z\n", b"key\tv\na\t\"x\nb\t12\"\n");

    let error = read(opened, &with(None)).unwrap_err();
    assert!(error.starts_with("line 2: ") && error.contains("2 lines further down"), "{error}");
    assert!(read(closed, &with(None)).unwrap_err().starts_with("line 2: quotes join 2 lines"));
    assert_eq!(read(opened, &with(Some(Quotes::None))).unwrap(), ["a=\"x", "b=y", "c=\"z"]);
    assert_eq!(read(closed, &with(Some(Quotes::Double))).unwrap(), ["a=x\nb\t12"]);
    assert_eq!(read(b"key,v\na,5\" disk", &with(None)).unwrap(), ["a=5\" disk"]);
}

#[test]
fn the_delimiter_is_named_or_gives_the_column_of_the_keys() {
    let layout = FileLayout::default();
    let found = read(b"key;Name, Vorname, Titel\na;b, c, d", &layout).unwrap();
    assert_eq!(found, [r#"a={"key":"a","Name, Vorname, Titel":"b, c, d"}"#]);

    let layout = FileLayout { delimiter: Some(b':'), ..layout };
    assert_eq!(read(b"key:a,b\nk:1,2", &layout).unwrap(), [r#"k={"key":"k","a,b":"1,2"}"#]);
}

#[test]
fn a_column_without_a_name_is_left_out_only_if_it_counts_the_rows() {
    let layout = FileLayout::default();
    for file in [",key\n0,a\n1,b", ",key\n1,a\n2,b"] {
        assert!(for_each_object(file.as_bytes(), &layout, |_, _, _| Ok(())).unwrap());
    }
    for file in [",key\nx,a", ",key\n4711,a", ",key\n0,a\n2,b"] {
        let error = read(file.as_bytes(), &layout).unwrap_err();
        assert!(error.contains("column 1 has a value, but no name"), "{error}");
    }
    let layout = FileLayout { key: Some(String::new()), ..layout };
    assert_eq!(read(b",n\nx,1", &layout).unwrap(), [r#"x={"n":"1"}"#]);
}

#[test]
fn a_point_that_may_separate_thousands_is_refused() {
    let read = |layout: &FileLayout, delimiter: &str, cell: &str| {
        let file = format!("id;n;text\na;90;1.250\nb;{cell};").replace(';', delimiter);
        read(file.as_bytes(), layout)
    };
    let as_value = FileLayout { value: Some("n".to_owned()), json_columns: vec![], ..by_id() };
    for layout in [by_id(), as_value] {
        for (delimiter, cell) in [(";", "1.250"), ("\t", "-12.000"), ("|", "\" 999.999\"")] {
            let error = read(&layout, delimiter, cell).unwrap_err();
            assert!(error.starts_with("line 3") && error.contains("--decimal-point"), "{error}");
            read(&FileLayout { decimal_point: true, ..layout.clone() }, delimiter, cell).unwrap();
        }
        for plain in ["1250", "1.25", "1.2500", "0.250", "1250.000", "1.2e3"] {
            read(&layout, ";", plain).unwrap();
        }
        read(&layout, ",", "1.250").unwrap();
    }
}

#[test]
fn only_the_last_row_of_a_key_is_written_and_only_if_the_table_lacks_it() {
    let object = |text: &str| Object { key: text[..1].into(), value: Some(text[1..].into()) };
    let rows = ["a1", "b1", "a2", "c1", "a2", "d1"].map(object);
    let mut plan = Plan::default();
    rows.iter().for_each(|row| plan.add(row).unwrap());
    plan.find_repeats();
    ["a2", "c2", "e1"].map(object).iter().for_each(|stored| plan.note_stored(stored));

    let fates =
        Vec::from_iter((0..).zip(&rows).map(|(number, row)| plan.fate(number, row).unwrap()));
    assert_eq!(
        fates,
        [Fate::Overruled, Fate::New, Fate::Repeated, Fate::Differs, Fate::Stored, Fate::New]
    );
    assert_eq!(summary(&plan, 0, true), r#"{"kept":1,"objects":3,"replaced_rows":2}"#);
    assert!(plan.fate(1, &object("b2")).is_err() && plan.fate(0, &object("b1")).is_err());
}

#[test]
fn json_lines_are_an_export_or_have_their_keys_in_a_field() {
    let export =
        "\u{feff}{\"key\":\"a\",\"value\":{\"n\": 1.0}}\r\n \r\n{\"text\":\"x\",\"key\":\"b\"}";
    assert_eq!(
        read(export.as_bytes(), &FileLayout::default()).unwrap(),
        [r#"a={"n": 1.0}"#, "b=x"]
    );

    let by_id = FileLayout { key: Some("id".to_owned()), ..Default::default() };
    let found = read(b"{\"id\": 7}\n{\"id\":\"x\",\"n\":1}\n", &by_id).unwrap();
    assert_eq!(found, [r#"7={"id": 7}"#, r#"x={"id":"x","n":1}"#]);

    let long = format!(r#"{{"key":"{}","value":1}}"#, "k".repeat(KEY_MAX_BYTES + 1));
    for (line, why) in [
        (r#"{"key":"c"}"#, "the object has no `value`"),
        (r#"{"\u001b":1}"#, r"unknown field `\u{1b}`"),
        (r#"{"key":"c","val"#, "the object does not end"),
        (r#"["c"]"#, "this is an array"),
        (&long, "the key has 1025 bytes"),
    ] {
        let error =
            read(format!("{export}\r{line}").as_bytes(), &FileLayout::default()).unwrap_err();
        assert!(error.starts_with(&format!("line 4: {why}")), "{error}");
    }
}
