<?php
// PHP's PDO. ../workers.py has the protocol.
[, $name, $path, $pragmas, $claim, $host, $port] = $argv;
$db = new PDO("sqlite:$path");
$db->exec($pragmas);
$mailer = stream_socket_client("tcp://$host:$port");
do {
    $db->exec("BEGIN IMMEDIATE");
    [[$job]] = $db->query($claim)->fetchAll();
    $db->exec("COMMIT");
    fwrite($mailer, "$name $job\n");
} while (fgets($mailer));
