<?php
// The same application as wsgi.py. The test writes the recipe's code to download.php.

session_start();
switch (parse_url($_SERVER['REQUEST_URI'], PHP_URL_PATH)) {
    case '/visitor':
        $scheme = empty($_SERVER['HTTPS']) ? 'http' : 'https';
        echo "{$_SERVER['REMOTE_ADDR']} $scheme://{$_SERVER['HTTP_HOST']}{$_SERVER['REQUEST_URI']}";
        break;
    case '/login':
        $_SESSION['user'] = $_POST['user'] ?? null;
        break;
    case '/upload':
        echo strlen(file_get_contents('php://input'));
        break;
    case '/report':
        if (isset($_SESSION['user'])) require '../download.php';
        else http_response_code(403);
        break;
    case '/shared-report':
        // Like a page that starts no session.
        header_remove();
        if (file_exists('/srv/shop/is-shared')) require '../download.php';
        else http_response_code(403);
        break;
    default:
        http_response_code(404);
}
