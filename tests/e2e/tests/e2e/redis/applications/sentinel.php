<?php
// Reads and writes with Predis, which checks the role of each server. The arguments are a service and its sentinels.

require 'Predis/Autoloader.php';
Predis\Autoloader::register();

$sentinels = array_map(fn ($address) => "tcp://$address", array_slice($argv, 2));
$redis = new Predis\Client($sentinels, ['replication' => 'sentinel', 'service' => $argv[1]]);
$before = $redis->get('predis');
exit($redis->incr('predis') === $before + 1 ? 0 : 1);
