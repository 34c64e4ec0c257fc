<?php
// The settings of a new Laravel application, with the timeout that docs/job-queues.md advises for phpredis 5.

return [
    'redis' => [
        'client' => 'phpredis',
        'options' => ['cluster' => 'redis', 'prefix' => 'laravel_database_'],
        'default' => ['url' => env('REDIS_URL'), 'database' => '0', 'read_timeout' => 10],
        'cache' => ['url' => env('REDIS_URL'), 'database' => '1', 'read_timeout' => 10],
    ],
];
