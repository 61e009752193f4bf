<?php
// PHP's PDO. ../measurements/runtimes.py has the protocol.
[, $path, $rows, $select, $update] = $argv;
[$db, $rows] = [new PDO("sqlite:$path"), (int) $rows];
foreach (array_slice($argv, 5) as $pragma) {
    $db->exec($pragma);
}
$statements = ["select" => $db->prepare($select), "commit" => $db->prepare($update)];
while ([$workload, $count] = fscanf(STDIN, "%s %d")) {
    [$statement, $began] = [$statements[$workload], hrtime(true)];
    for (; $count > 0; $count--) {
        $statement->bindValue(1, mt_rand(1, $rows), PDO::PARAM_INT);
        $statement->execute();
        $statement->fetchAll();
    }
    echo (hrtime(true) - $began) / 1e9, "\n";
}
