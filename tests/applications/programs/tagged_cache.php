<?php
// Symfony's tagged cache, from Debian's php-symfony-cache. It writes far more than its limit. Its tags are sets without a TTL.

require 'Symfony/Component/Cache/autoload.php';

use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;

// See ../applications.py.
function record(string $kind, string $detail = ''): void
{
    $line = sprintf("%.3f %s %s\n", microtime(true), $kind, strtr($detail, "\n", ' '));
    file_put_contents(getenv('EVENTS'), $line, FILE_APPEND);
}

// The adapter takes an error for a miss, and tells only its logger.
class Logger extends Psr\Log\AbstractLogger
{
    public function log($level, $message, array $context = []): void
    {
        throw new Exception($message);
    }
}

function store(RedisTagAwareAdapter $cache, string $name, string $tag): void
{
    $cache->save($cache->getItem($name)->set(random_bytes(20000))->tag($tag)->expiresAfter(3600));
    if (!$cache->getItem($name)->isHit()) {
        record('wrong', "the cache does not have $name");
    }
}

function visit(int $number): void
{
    $cache = new RedisTagAwareAdapter(RedisAdapter::createConnection(getenv('REDIS_URL')));
    $cache->setLogger(new Logger);
    store($cache, getmypid() . "-$number", 'pages');

    // The product stays in use, while its tag is untouched for longer than any page stays in the cache.
    if (!$cache->getItem('product')->isHit()) {
        store($cache, 'product', 'prices');
    }
    if ($number % 200 == 199) {
        $cache->invalidateTags(['prices', 'pages']);
        if ($cache->getItem('product')->isHit()) {
            record('wrong', 'an item has outlived its tag');
        }
    }
    record('served');
}

for ($number = 0; !file_exists('stop'); $number++) {
    try {
        visit($number);
    } catch (Exception $error) {
        record(str_contains($error->getMessage(), 'OOM') ? 'wrong' : 'error', $error->getMessage());
    }
    usleep(200000);
}
