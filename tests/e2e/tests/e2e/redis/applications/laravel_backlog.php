<?php
// Takes a job from Laravel's queue, which first moves all due jobs in one script. The argument is a server's host:port.

require 'Illuminate/Queue/autoload.php';

const JOBS = 12000;

[$host, $port] = explode(':', $argv[1]);
$manager = new Illuminate\Redis\RedisManager(null, 'phpredis', ['default' => ['host' => $host, 'port' => $port]]);
$queue = new Illuminate\Queue\RedisQueue($manager);
$queue->setContainer(new Illuminate\Container\Container());
$redis = $queue->getConnection();

$redis->pipeline(function () use ($queue) {
    for ($number = 0; $number < JOBS; $number++) {
        $queue->later(-60, 'Job', str_pad($number, 1000));
    }
});
$job = $queue->pop() ?? throw new Exception('no job: ' . $redis->client()->getLastError());
$job->delete();
$sizes = [$redis->llen('queues:default'), $redis->llen('queues:default:notify'), $queue->size()];
if ($sizes !== [JOBS - 1, JOBS - 1, JOBS - 1]) {
    throw new Exception('the queue has the sizes ' . json_encode($sizes));
}
