//! The screen of a real guest in the dashboard, and through `vm screen`.

use std::io::{Read, Write};
use std::net::TcpStream;

use des::cipher::{BlockCipherEncrypt, KeyInit};

use crate::access::{Listening, free_tcp_port};
use crate::cluster::{Cluster, Plan};
use crate::program::dashboard::{Browser, Dashboard};
use crate::program::{TIMEOUT, eventually};

/// Returns a disk whose boot code fills the screen with colour 4 (red), and then with the colour of each typed digit.
fn painter() -> Vec<u8> {
    let code = [
        &[0xb8, 0x13, 0x00, 0xcd, 0x10][..], // mov ax, 0x13; int 0x10: graphics with 256 colours
        &[0xb8, 0x00, 0xa0, 0x8e, 0xc0, 0xb0, 0x04], // mov ax, 0xa000; mov es, ax; mov al, 4
        &[0x31, 0xff, 0xb9, 0x00, 0xfa, 0xf3, 0xaa], // fill: xor di, di; mov cx, 64000; rep stosb
        &[0xb4, 0x00, 0xcd, 0x16, 0x2c, b'0', 0xeb, 0xf1], // mov ah, 0; int 0x16: read a key; sub al, '0'; jmp fill
    ];
    let mut disk = code.concat();
    disk.resize(1 << 20, 0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

fn read<const N: usize>(stream: &mut TcpStream) -> [u8; N] {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).unwrap();
    bytes
}

/// Logs in as a VNC viewer. Returns the width of the screen, or `None` if the password is refused.
fn screen_width(port: u16, password: &str) -> Option<u16> {
    let mut viewer = TcpStream::connect(("127.0.0.1", port)).unwrap();
    viewer.set_read_timeout(Some(TIMEOUT)).unwrap();
    let version: [u8; 12] = read(&mut viewer);
    viewer.write_all(&version).unwrap();
    assert_eq!(read(&mut viewer), [1, 2], "a password is the only way in");
    viewer.write_all(&[2]).unwrap();

    let mut challenge: [u8; 16] = read(&mut viewer);
    let cipher =
        des::Des::new_from_slice(&password.bytes().map(u8::reverse_bits).collect::<Vec<_>>())
            .unwrap();
    for block in challenge.as_chunks_mut::<8>().0 {
        cipher.encrypt_block(block.into());
    }
    viewer.write_all(&challenge).unwrap();
    (read(&mut viewer) == [0; 4]).then(|| {
        viewer.write_all(&[1]).unwrap();
        u16::from_be_bytes(read(&mut viewer))
    })
}

#[test]
fn the_dashboard_shows_the_screen_and_passes_keys() {
    let cluster = Cluster::start(Plan::qemu(1));
    cluster.env.write("painter.raw", painter());
    cluster
        .run(1, &["image", "import", "painter.raw"])
        .succeeds();
    cluster
        .run(
            1,
            &[
                "vm", "create", "desktop", "--image", "painter", "--memory", "64M", "--screen",
            ],
        )
        .succeeds();
    let dashboard = Dashboard::start(&mut cluster.env.command(&[
        "ui",
        "--no-open",
        "--addr",
        cluster.address(1),
    ]));
    let browser = Browser::open(&dashboard.link);
    browser
        .evaluate("location.hash = '#/vms/desktop/screen'")
        .unwrap();
    let shows = |colour: &str, channels: [bool; 3]| {
        browser.until(colour, || {
            let pixel = "document.querySelector('canvas').getContext('2d').getImageData(601, 377, 1, 1).data";
            let lit = browser.evaluate(&format!("[...{pixel}].slice(0, 3).map((value) => value > 128)"))?;
            if lit == serde_json::json!(channels) { Ok(()) } else { Err(lit.to_string()) }
        });
    };
    shows("red", [true, false, false]);
    browser.type_into(".screen textarea", "2");
    shows("green", [false, true, false]);
    let paste = "const data = new DataTransfer(); data.setData('text', '1'); \
                 document.activeElement.dispatchEvent(new ClipboardEvent('paste', { clipboardData: data }))";
    browser
        .evaluate(&format!("(() => {{ {paste} }})()"))
        .unwrap();
    shows("blue", [false, false, true]);
    assert_eq!(browser.errors(), [""; 0]);

    let port = free_tcp_port();
    let screen = Listening::start(&cluster, &format!("vm screen desktop --port {port}"));
    let notes = screen.notes();
    let password = notes
        .split_once("password ")
        .and_then(|(_, rest)| rest.get(..8))
        .unwrap();
    assert_eq!(
        (screen_width(port, "11111111"), screen_width(port, password)),
        (None, Some(640))
    );
    eventually("a line about the guess", || {
        screen
            .notes()
            .contains("the password is wrong")
            .then_some(())
    });
}
