<?php
// Replaces Debian's wp-config.php, which reads its settings from /etc/wordpress.
preg_match('~^(.*)/www(.*)$~', __DIR__, $place);
define('DB_HOST', "localhost:$place[1]/database.sock");
define('DB_NAME', 'test');
define('DB_USER', 'root');
define('DB_PASSWORD', '');
define('WP_HOME', "http://site.test$place[2]");
define('WP_SITEURL', WP_HOME);
define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';

// No update checks, pingbacks or mail.
require_once ABSPATH . 'wp-includes/plugin.php';
add_filter('pre_http_request', fn() => new WP_Error('offline', 'HTTP requests are disabled.'));
add_filter('pre_wp_mail', '__return_true');

require_once ABSPATH . 'wp-settings.php';
