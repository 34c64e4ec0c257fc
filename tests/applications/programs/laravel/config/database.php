<?php
// The settings of a new Laravel application.

return [
    'redis' => [
        'client' => 'phpredis',
        'options' => ['cluster' => 'redis', 'prefix' => 'laravel_database_'],
        'default' => ['url' => env('REDIS_URL'), 'database' => '0'],
        'cache' => ['url' => env('REDIS_URL'), 'database' => '1'],
    ],
];
