//! SRV records with many targets, failing targets and priorities (RFC 2782).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::UdpSocket;

use crate::incidents::{only_incident, until_no_incident};
use crate::kit::*;

/// What the DNS server does when it is asked for a target's address, which is always 127.0.0.1.
#[derive(Clone, Copy, PartialEq)]
enum Answer {
    After(Duration),
    ServerFailure,
    Never,
}

#[derive(Clone, Copy)]
struct Target {
    priority: u16,
    port: u16,
    answer: Answer,
}

fn target(priority: u16, worker: &FakeWorker) -> Target {
    Target {
        priority,
        port: worker.address.port(),
        answer: Answer::After(Duration::ZERO),
    }
}

/// Starts a gateway whose DNS server lists the `targets`, under the names `000.t`, `001.t` and so on.
async fn gateway_with(targets: Arc<Mutex<Vec<Target>>>) -> TestGateway {
    let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let server = format!("dns_server = '{}'", socket.local_addr().unwrap());
    tokio::spawn(async move {
        let mut buffer = [0; 1_024];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let targets = targets.lock().clone();
            tokio::spawn(respond(
                Arc::clone(&socket),
                from,
                buffer[..length].to_vec(),
                targets,
            ));
        }
    });

    let service = "workers = [{ url = 'http://_http._tcp.engines.test', discover = 'srv' }]";
    gateway_at(&[], &[&server, service]).await
}

async fn respond(socket: Arc<UdpSocket>, client: SocketAddr, query: Vec<u8>, targets: Vec<Target>) {
    let name_bytes = query[12..].iter().position(|byte| *byte == 0).unwrap() + 1;
    let question = &query[12..12 + name_bytes + 4];
    let kind = question[name_bytes + 1];

    let (mut code, mut records) = (0, Vec::new());
    if kind == 33 {
        for (index, target) in targets.iter().enumerate() {
            let name = format!("\x03{index:03}\x01t\0");
            records.push(
                [
                    &target.priority.to_be_bytes()[..],
                    &[0, 0],
                    &target.port.to_be_bytes(),
                    name.as_bytes(),
                ]
                .concat(),
            );
        }
    } else {
        let index: usize = str::from_utf8(&question[1..4]).unwrap().parse().unwrap();
        match targets[index].answer {
            Answer::After(delay) => {
                pace(delay).await;
                records.extend((kind == 1).then(|| vec![127, 0, 0, 1]));
            }
            Answer::ServerFailure => code = 2,
            Answer::Never => return,
        }
    }

    let mut out = [
        &query[..2],
        &[0x81, 0x80 | code, 0, 1, 0, records.len() as u8, 0, 0, 0, 0],
        question,
    ]
    .concat();
    for record in records {
        out.extend([0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 1, 0, record.len() as u8]);
        out.extend(record);
    }
    let _ = socket.send_to(&out, client).await;
}

/// One after the other, these lookups would take a minute.
#[tokio::test(flavor = "multi_thread")]
async fn many_slow_targets_are_resolved_together_and_a_silent_one_hides_no_other() {
    let mut workers = Vec::new();
    for _ in 0..30 {
        workers.push(FakeWorker::serving(MODEL).await);
    }
    let answer = Answer::After(Duration::from_secs(2));
    let mut targets = Vec::from_iter(workers.iter().map(|worker| Target {
        answer,
        ..target(0, worker)
    }));
    targets[0].answer = Answer::Never;

    let gateway = gateway_with(Arc::new(Mutex::new(targets))).await;
    until("the other targets are found", || {
        gateway.workers().len() == 29
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_fails_keeps_its_address_and_is_reported() {
    let workers = FakeWorker::fleet(&[MODEL; 3]).await;
    let targets = Arc::new(Mutex::new(vec![
        target(0, &workers[0]),
        target(0, &workers[1]),
    ]));
    let gateway = gateway_with(Arc::clone(&targets)).await;
    until("both are found", || gateway.workers().len() == 2).await;

    targets.lock()[0].answer = Answer::ServerFailure;
    targets.lock().push(target(0, &workers[2]));
    let incident = only_incident(&gateway, "discovery_failed").await;
    assert!(format!("{incident:?}").contains("000.t"), "{incident:?}");
    until("the new target is added", || gateway.workers().len() == 3).await;

    targets.lock()[0] = target(0, &workers[0]);
    until_no_incident(&gateway).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_gets_requests_only_while_the_preferred_target_is_down_or_drained() {
    let (preferred, backup) = (
        FakeWorker::serving(MODEL).await,
        FakeWorker::serving(MODEL).await,
    );
    let address = preferred.address;
    let gateway = gateway_with(Arc::new(Mutex::new(vec![
        target(20, &backup),
        target(10, &preferred),
    ])))
    .await;
    let until_backup_is_used = async |is_used: bool| {
        let is_drained = |url: &str| {
            let worker = gateway
                .workers()
                .into_iter()
                .find(|it| it.spec().url == url)?;
            Some(worker.spec().is_drained)
        };
        until("the backup changes", || {
            is_drained(&backup.url()) == Some(!is_used)
        })
        .await;
    };
    let backup_requests = async || {
        let before = backup.state().accepted;
        for number in 0..10 {
            worker_of(&gateway, &chat(MODEL, number, 9)).await;
        }
        backup.state().accepted - before
    };

    until_backup_is_used(false).await;
    gateway.ready().await;
    assert_eq!(backup_requests().await, 0);

    drop(preferred);
    until_backup_is_used(true).await;
    assert_eq!(backup_requests().await, 10);

    let preferred = FakeWorker::start_at(address, |_| vec![chat_json("hi")]).await;
    until_backup_is_used(false).await;
    assert_eq!(backup_requests().await, 0);

    let id = covey::WorkerSpec::parse(&preferred.url()).unwrap().id;
    let drain = ["workers", "drain", id.name(), "--admin", &gateway.admin];
    until("the drain is accepted", || {
        output_of(&mut covey(&drain)).0 == Some(0)
    })
    .await;
    until_backup_is_used(true).await;
    assert_eq!(backup_requests().await, 10);
}
