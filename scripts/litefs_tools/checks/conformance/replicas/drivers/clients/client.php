<?php
// PHP's PDO. ../client.py has the protocol.
$db = null;
while ($line = fgets(STDIN)) {
    [$verb, $text] = explode(" ", trim($line), 2);
    $value = "";
    try {
        match ($verb) {
            "default" => $db = new PDO("sqlite:$text"),
            "readonly" => $db = new PDO("sqlite:file:$text?mode=ro"),
            "nolock" => $db = new PDO("sqlite:file:$text?nolock=1"),
            "query" => $value = $db->query($text)->fetchAll()[0][0],
            "execute" => $db->exec($text),
            "close" => $db = null,
        };
        $answer = "ok $value";
    } catch (Throwable $error) {
        $answer = "error {$error->getMessage()}";
    }
    echo strtr($answer, "\n", " "), "\n";
}
