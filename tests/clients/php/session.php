<?php
// Tests the session handler of phpredis, with locking.
set_error_handler(function ($severity, $message) {
    throw new ErrorException($message);
});
$url = parse_url(getenv('REDIS_URL'));
$database = ltrim($url['path'], '/');
ini_set('session.save_handler', 'redis');
ini_set('session.save_path', "tcp://{$url['host']}:{$url['port']}?database=$database");
ini_set('session.use_cookies', '0');
ini_set('session.cache_limiter', '');
ini_set('redis.session.locking_enabled', '1');
ini_set('redis.session.lock_retries', '5');

// Adds $increment to the session's visit count and returns the previous count.
function visit(string $id, int $increment): int
{
    session_id($id);
    session_start();
    $visits = $_SESSION['visits'] ?? 0;
    $_SESSION['visits'] = $visits + $increment;
    session_write_close();
    return $visits;
}

$id = bin2hex(random_bytes(13));
$visits = [visit($id, 1), visit($id, 1), visit($id, 0), visit($id, 0)];
session_start();
session_destroy();
$visits[] = visit($id, 0);
if ($visits !== [0, 1, 2, 2, 0]) {
    throw new Exception('unexpected counts: ' . json_encode($visits));
}
